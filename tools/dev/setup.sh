# What a build needs: the target directory, RocksDB, packages and the toolchain. Sourced by ./dev.

# Every command builds with these, so that they share their work.
readonly BUILD=(--workspace --features "kvorum-server/rego,kvorum-benches/rocks")

# Takes `bundled` if RocksDB must be compiled: conda-forge's build lacks hardware CRC-32C, so it is not for measurements.
prepare() {
  target_directory
  choose_rocksdb "${1:-${KVORUM_ROCKSDB:-prebuilt}}"
  install_packages
  install_rust
  choose_compiler
  # For --version. A source archive has none.
  if KVORUM_COMMIT=$(git rev-parse --short=8 HEAD 2>/dev/null); then export KVORUM_COMMIT; fi
  export RUSTC_WRAPPER="${RUSTC_WRAPPER-$PWD/tools/dev/rustc-wrapper.sh}"
}

target_directory() {
  export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-${XDG_CACHE_HOME:-$HOME/.cache}/kvorum/target}"
  mkdir -p "$CARGO_TARGET_DIR" 2>/dev/null || die "cannot write $CARGO_TARGET_DIR: set CARGO_TARGET_DIR to a directory you own"
  CARGO_TARGET_DIR=$(cd "$CARGO_TARGET_DIR" && pwd -P)
}

# Links conda-forge's build of exactly the version that librocksdb-sys bundles, if it can be installed.
choose_rocksdb() {
  [[ "$1" =~ ^(prebuilt|bundled)$ ]] || die "KVORUM_ROCKSDB=$1: write prebuilt or bundled"
  if [[ -n "${ROCKSDB_LIB_DIR:-}" ]]; then return 0; fi
  local version prefix
  version=$(sed -n '/^name = "librocksdb-sys"$/{n;s/.*+\(.*\)"/\1/p;}' Cargo.lock)
  prefix="$CARGO_TARGET_DIR/rocksdb-$version"
  if [[ "$1" == prebuilt ]]; then
    if install_from_conda_forge "$prefix" "rocksdb=$version=*default"; then
      say "linking the prebuilt RocksDB $version; a first build takes about 15 minutes on two cores"
      export ROCKSDB_LIB_DIR="$prefix/lib" LD_LIBRARY_PATH="${LD_LIBRARY_PATH:+$LD_LIBRARY_PATH:}$prefix/lib"
      return 0
    fi
  fi
  say "using the bundled RocksDB $version; compiling it once adds about 20 minutes on two cores"
}

# PREFIX PACKAGE: installs it unless it is there; fails if no package manager can.
install_from_conda_forge() {
  local manager
  for manager in micromamba mamba conda; do
    if [[ -e "$1/installed" ]] || ! have "$manager"; then continue; fi
    say "installing $2 from conda-forge with $manager"
    rm -rf "$1"
    if "$manager" create -q -y -p "$1" --override-channels -c conda-forge "$2" >&2; then touch "$1/installed"; fi
  done
  [[ -e "$1/installed" ]]
}

# RocksDB is C++, and its bindings are generated with libclang.
install_packages() {
  local missing=()
  if ! have c++ && ! have g++ && [[ -z "${CXX:-}" ]]; then missing+=(g++); fi
  if ! have python3; then missing+=(python3 python3-venv); fi
  if ! has_libclang; then missing+=(libclang-dev); fi
  if ! have cargo && [[ ! -x "$HOME/.cargo/bin/cargo" ]] && ! have curl; then missing+=(curl ca-certificates); fi
  # With ccache, one compilation of RocksDB serves all profiles.
  if [[ -z "${ROCKSDB_LIB_DIR:-}" && $EUID -eq 0 ]] && ! have ccache && have apt-get; then missing+=(ccache); fi
  [[ ${#missing[@]} -gt 0 ]] || return 0
  have apt-get || die "missing: ${missing[*]}. On this system, install a C++ compiler and libclang by its package manager
  (Fedora: dnf install gcc-c++ clang-devel; Arch: pacman -S gcc clang; macOS: brew install llvm) and run this again"

  # Optional, so installed only along with something else. valgrind counts instructions in a test.
  have ccache || [[ $EUID -eq 0 ]] || missing+=(ccache)
  have valgrind || missing+=(valgrind)
  local as_root=()
  if [[ $EUID -ne 0 ]]; then
    have sudo || die "missing: ${missing[*]}. As root, run:  apt-get update && apt-get install -y ${missing[*]}"
    as_root=(sudo)
    [[ -t 0 ]] || sudo -n true 2>/dev/null ||
      die "missing: ${missing[*]}. Run:  sudo apt-get update && sudo apt-get install -y ${missing[*]}"
  fi
  say "installing ${missing[*]}"
  local quietly=(env DEBIAN_FRONTEND=noninteractive apt-get -y -q)
  "${as_root[@]}" "${quietly[@]}" update >/dev/null || warn "apt-get update failed; trying with the lists that are there"
  "${as_root[@]}" "${quietly[@]}" install --no-install-recommends "${missing[@]}" >/dev/null ||
    die "apt-get could not install ${missing[*]}: see above"
}

# libclang-cpp, which comes with LLVM itself, is another library.
has_libclang() {
  [[ -n "${LIBCLANG_PATH:-}" ]] && return 0
  local pattern
  for pattern in /usr/lib/llvm-*/lib /usr/lib/*-linux-gnu /usr/lib /usr/lib64 /usr/lib64/llvm*/lib /usr/local/lib \
    /opt/homebrew/opt/llvm/lib /usr/local/opt/llvm/lib /Library/Developer/CommandLineTools/usr/lib; do
    if compgen -G "$pattern/libclang.so*" >/dev/null || compgen -G "$pattern/libclang-[0-9]*.so*" >/dev/null ||
      compgen -G "$pattern/libclang.dylib" >/dev/null; then return 0; fi
  done
  return 1
}

install_rust() {
  local wanted
  wanted=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
  if ! have cargo && [[ -x "$HOME/.cargo/bin/cargo" ]]; then PATH="$HOME/.cargo/bin:$PATH"; fi
  if ! have cargo; then
    local how="install Rust $wanted or newer (https://rustup.rs) and run this again"
    have curl || die "there is no Rust toolchain and no curl to fetch one: $how"
    say "installing Rust by rustup into ~/.cargo and ~/.rustup"
    curl --proto '=https' --tlsv1.2 -sSf --retry 3 https://sh.rustup.rs |
      sh -s -- -y -q --no-modify-path --profile minimal -c clippy -c rustfmt ||
      die "rustup could not be run: $how"
    PATH="$HOME/.cargo/bin:$PATH"
  fi
  export PATH
  local found
  found=$(cargo --version | cut -d' ' -f2)
  if [[ "$(printf '%s\n%s\n' "$wanted" "${found%%-*}" | sort -V | head -n 1)" != "$wanted" ]]; then
    have rustup || die "Rust $found is too old: Kvorum needs $wanted or newer"
    say "Rust $found is too old, installing $wanted beside it"
    rustup toolchain install "$wanted" --profile minimal -c clippy -c rustfmt || die "rustup could not install Rust $wanted"
    export RUSTUP_TOOLCHAIN="$wanted"
  fi
}

# Changing the compiler's name rebuilds RocksDB, so the first build records whether it uses ccache.
choose_compiler() {
  [[ -z "${CC:-}" && -z "${CXX:-}" ]] || return 0
  local note="$CARGO_TARGET_DIR/kvorum-compiler"
  if [[ ! -e "$note" ]]; then
    if have ccache && have gcc && have g++; then echo ccache >"$note"; else echo plain >"$note"; fi
  fi
  if [[ "$(cat "$note")" == ccache ]] && have ccache; then export CC="ccache gcc" CXX="ccache g++"; fi
}

# [TOOL...]: the demo needs neither tool, and they add a fifth to the time of a first build.
build() {
  local tool
  for tool in "$@"; do [[ "$tool" =~ ^(jepsen|kvload)$ ]] || die "build $tool: write ./dev build [jepsen] [kvload]"; done
  prepare
  build_programs kvd kvctl "$@"
}

# PROGRAM...: builds them, and links them in ./bin. Naming an example makes cargo resolve the same features as for tests.
build_programs() {
  say "building $*"
  cargo build --locked "${BUILD[@]}" --example tour "${@/#/--bin=}"
  link_programs "$CARGO_TARGET_DIR/debug" "$@"
}

# DIRECTORY PROGRAM...
link_programs() {
  mkdir -p bin
  local program
  for program in "${@:2}"; do ln -sf "$1/$program" "bin/$program"; done
}
