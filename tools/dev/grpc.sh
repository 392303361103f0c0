# The .proto files as other languages use them: the linter, the examples and generated Java. Sourced by ./dev.

readonly BUF_VERSION=1.66.0

lint_protos() {
  local prefix="$CARGO_TARGET_DIR/buf-$BUF_VERSION" program=buf
  if install_from_conda_forge "$prefix" "buf=$BUF_VERSION"; then program="$prefix/bin/buf"; fi
  if ! have "$program"; then
    [[ "${KVORUM_TEST_TOOLS:-}" != required ]] || die "buf is required, and could not be installed"
    warn "buf is skipped: install it, or micromamba"
    return
  fi
  BUF_CACHE_DIR="$prefix/cache" "$program" lint api/proto
}

# PREFIX: unpacks protoc, Go, and the gRPC plugins and libraries of Go and Java.
install_grpc_tools() {
  if [[ -e "$1/installed" ]]; then return 0; fi
  have apt-get || die "the checks of Go and Java need Debian or Ubuntu"
  # A clean machine has no package lists, or outdated ones.
  if [[ $EUID -eq 0 ]]; then apt-get update -q >&2 || true; fi
  unpack_from_debian "$1" protobuf-compiler golang-go protoc-gen-go{,-grpc} golang-google-{grpc,protobuf}-dev \
    golang-github-golang-protobuf-1-5-dev protobuf-compiler-grpc-java-plugin \
    lib{grpc,protobuf,guava,geronimo-annotation-1.3-spec}-java
}

# Builds what the examples need, and names its folder in KVORUM_TEST_EXAMPLES. Also compiles the generated Java.
build_grpc_examples() {
  local tools="$CARGO_TARGET_DIR/grpc-tools" built="$CARGO_TARGET_DIR/grpc-examples" libraries
  install_grpc_tools "$tools"
  have javac || install_from_conda_forge "$tools/jdk" openjdk=17 || die "javac is missing: install a JDK, or micromamba"
  rm -rf "$built"
  install_node_modules examples/node "$built"
  libraries=$(echo "$tools"/usr/lib/*-linux-gnu)
  local -x PATH="$tools/usr/bin:$PATH:$tools/jdk/bin" LD_LIBRARY_PATH="$libraries"
  build_go_example "$tools" "$built"
  compile_java "$tools" "$built/java"
  export KVORUM_TEST_EXAMPLES="$built"
}

# TOOLS OUTPUT: Debian's libraries are a GOPATH, so the build uses no modules and no network.
build_go_example() {
  say "building the Go example"
  mkdir -p "$2/src/example" "$2/config/go/telemetry"
  echo off >"$2/config/go/telemetry/mode"
  cp examples/go/main.go "$2/src/example"
  protoc -I api/proto --go_out="$2/src/example" --go-grpc_out="$2/src/example" api/proto/*.proto
  env -u GOROOT GO111MODULE=off GOPROXY=off GOTOOLCHAIN=local CGO_ENABLED=0 XDG_CONFIG_HOME="$2/config" \
    GOCACHE="$1/cache" GOPATH="$2:$1/usr/share/gocode:/usr/share/gocode" go build -o "$2/go-example" example
}

# TOOLS OUTPUT: a valid protocol can yield Java that does not compile, as when two fields get the same getter.
compile_java() {
  say "compiling the generated Java"
  mkdir -p "$2"
  protoc -I api/proto --plugin=protoc-gen-grpc-java="$1/usr/bin/grpc_java_plugin" --java_out="$2" \
    --grpc-java_out="$2" api/proto/*.proto
  javac -nowarn -proc:none -encoding UTF-8 -cp "$1/usr/share/java/*" "$2"/kv/v1/*.java
}
