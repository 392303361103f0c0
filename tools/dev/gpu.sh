# The gpu command of `./dev`, which sources this file.

# NVRTC is the oldest supported version, which built embedded.ptx; .ci/run installs the same. The assembler is a recent
# one, like that in a current driver, and from the same release as the NVRTC in deploy/Containerfile.gpu.
readonly NVRTC_VERSION=12.0.140 PTXAS_VERSION=12.9.86

# PACKAGE VERSION FILE: prints the path of a file in one of NVIDIA's wheels, which is installed if need be.
nvidia_file() {
  local directory="$CARGO_TARGET_DIR/$1-$2"
  if [[ ! -e "$directory/$3" ]]; then
    say "installing $1 $2"
    python3 -m pip install -q --upgrade --no-deps --target "$directory" "$1==$2" >&2 ||
      die "pip could not install $1: see above"
  fi
  echo "$directory/$3"
}

# Runs the tests of the GPU path with NVRTC, and gates the kernels' registers and spills with ptxas.
test_gpu() {
  prepare
  local nvrtc ptxas
  nvrtc=$(nvidia_file nvidia-cuda-nvrtc-cu12 "$NVRTC_VERSION" nvidia/cuda_nvrtc/lib/libnvrtc.so.12) || exit
  ptxas=$(nvidia_file nvidia-cuda-nvcc-cu12 "$PTXAS_VERSION" nvidia/cuda_nvcc/bin/ptxas) || exit
  cargo test --locked "${BUILD[@]}" --lib --no-run
  LD_LIBRARY_PATH="${nvrtc%/*}${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}" KVORUM_TEST_PTXAS=$ptxas \
    cargo test --locked "${BUILD[@]}" --lib kernel::cuda -- --include-ignored --show-output
  nvrtc=$(nvidia_file nvidia-cuda-nvrtc-cu12 "$PTXAS_VERSION" nvidia/cuda_nvrtc/lib/libnvrtc.so.12) || exit
  LD_LIBRARY_PATH="${nvrtc%/*}${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}" \
    cargo test --locked "${BUILD[@]}" --lib kernels_compile_to_machine_code_without_spills -- --show-output
}
