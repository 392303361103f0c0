# `./dev release`: the files of a release. RELEASING.md has the whole procedure. Sourced by ./dev.

# [FLAG...]: packages the published crates, and builds them as a user would.
package_crates() {
  cargo package --locked "$@" -p kvorum-admission -p kvorum-api -p kvorum-client
}

# TAG: prints the directory of the files.
release() {
  target_directory
  install_rust
  local version output="$CARGO_TARGET_DIR/release-files" compiler packages wheel
  version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
  [[ "$1" == "v$version" ]] || die "the tag is $1, but Cargo.toml has version $version: write ./dev release v$version"
  grep -Eq "^## $version \([0-9]{4}-[0-9]{2}-[0-9]{2}\)$" CHANGELOG.md ||
    die "CHANGELOG.md has no heading '## $version (YYYY-MM-DD)': give the release its date"
  [[ -z "$(git status --porcelain)" ]] || die "the checkout has changes: commit them"
  compiler=$(cut -d' ' -f2 "$PROFILE/compiler")
  if [[ "$(rustc --version)" != "rustc $compiler "* ]]; then
    rustup toolchain install "$compiler" --profile minimal ||
      die "$PROFILE is for Rust $compiler: install that, or run ./dev record"
    export RUSTUP_TOOLCHAIN=$compiler
  fi
  package_crates
  packages=$(./dev package)
  wheel=$(./dev wheel)
  rm -rf "$output"
  mkdir "$output"
  cp "$packages"/kvorum{_*.deb,-*.tar.gz} "$packages"/kvorum-*-"$version".crate "$wheel" "$output"
  (cd "$output" && sha256sum kvorum* >SHA256SUMS)
  echo "$output"
}
