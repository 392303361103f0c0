# shellcheck shell=bash
# The commands of `./dev` that build and check the packages. Sourced by ./dev.

readonly KUBERNETES_VERSION=${KVORUM_KUBERNETES:-1.34.3} HELM_VERSION=${KVORUM_HELM:-3.19.0}

# [--programs DIRECTORY]: builds the tarball and the Debian package, and prints their directory.
package() {
  local programs version name output
  if [[ $# -eq 0 ]]; then
    [[ -z "${ROCKSDB_LIB_DIR:-}" ]] || die "ROCKSDB_LIB_DIR is set, but a package contains its own RocksDB: unset it"
    prepare bundled
    build_tuned kvd kvctl >&2
    programs=bin
  elif [[ $# -eq 2 && "$1" == --programs ]]; then
    target_directory
    programs=$2
    [[ -x "$programs/kvd" && -x "$programs/kvctl" ]] || die "--programs $2: give a directory that has kvd and kvctl"
  else
    die "write ./dev package, or ./dev package --programs DIRECTORY"
  fi
  version=$("$programs/kvctl" version | cut -d' ' -f2)
  name="kvorum-$version-linux-$(uname -m)" output="$CARGO_TARGET_DIR/package"
  local tree="$CARGO_TARGET_DIR/package-tree"
  # `cargo package` uses the same directory.
  rm -rf "$output"/kvorum{_*.deb,-*.tar.gz} "$output/SHA256SUMS" "$tree"
  umask 022
  mkdir -p "$output"
  say "packaging Kvorum $version from $programs"
  install_tree "$programs" "$tree/$name"
  if [[ -n "$(foreign_libraries "$programs/kvd")" ]]; then
    warn "kvd needs libraries that are not in the packages, so they are for trials only: omit --programs for a release"
  fi
  tar --create --gzip --file "$output/$name.tar.gz" --directory "$tree" --sort=name --owner=0 --group=0 "$name"
  if have dpkg-deb && have dpkg-shlibdeps; then
    debian_package "$tree" "$name" "$version" "$output"
  else
    warn "the Debian package is skipped: install dpkg-dev"
  fi
  rm -rf "$tree"
  (cd "$output" && shopt -s nullglob && sha256sum kvorum{_*.deb,-*.tar.gz} >SHA256SUMS && du -h kvorum{_*.deb,-*.tar.gz} >&2)
  echo "$output"
}

# PROGRAMS PREFIX: the files below /usr or /usr/local.
install_tree() {
  local share="$2/share"
  install -D -m 0755 -t "$2/bin" "$1/kvd" "$1/kvctl"
  install -D -m 0644 -t "$2/lib/systemd/system" deploy/systemd/*
  install -D -m 0644 -t "$share/kvorum" deploy/etc/*
  install -D -m 0644 -t "$2/include/kvorum" api/proto/*.proto
  install -D -m 0644 LICENSE "$share/doc/kvorum/copyright"
  cp -R --no-preserve=mode README.md CHANGELOG.md ARCHITECTURE.md docs "$share/doc/kvorum"
  cp --parents --no-preserve=mode examples/go/*.go examples/node/*.{js,json} "$share/doc/kvorum"
  mkdir -p "$share"/{man/man1,man/man8,bash-completion/completions,zsh/site-functions,fish/vendor_completions.d}
  "$1/kvd" --manual "$share/man/man8"
  "$1/kvctl" manual "$share/man/man1"
  gzip -9 -n "$share"/man/man?/*
  "$1/kvctl" completions bash >"$share/bash-completion/completions/kvctl"
  "$1/kvctl" completions zsh >"$share/zsh/site-functions/_kvctl"
  "$1/kvctl" completions fish >"$share/fish/vendor_completions.d/kvctl.fish"
}

# The shared libraries of a program that lie outside the system's directories, such as a prebuilt RocksDB.
foreign_libraries() { ldd "$1" | awk '$3 ~ /^\// && $3 !~ /^(\/usr)?\/lib(64)?\// { print $3 }'; }

# TREE NAME VERSION OUTPUT: moves the files of TREE/NAME into a package.
debian_package() {
  local root="$1/debian/kvorum" architecture libraries size
  mkdir -p "$root/DEBIAN" "$root/etc"
  mv "$1/$2" "$root/usr"
  mv "$root/usr/share/kvorum" "$root/etc/kvorum"
  mv "$root/usr/share/zsh/site-functions" "$root/usr/share/zsh/vendor-completions"
  # It may hold credentials, and systemd reads it as root.
  chmod 0600 "$root/etc/kvorum/backup.env"
  install -m 0755 -t "$root/DEBIAN" deploy/debian/{postinst,prerm,postrm}
  (cd "$root" && printf '/%s\n' etc/kvorum/* >DEBIAN/conffiles && find usr -type f -exec md5sum {} + >DEBIAN/md5sums)
  # dpkg-shlibdeps runs only in a source package.
  touch "$1/debian/control"
  libraries=$(cd "$1" && dpkg-shlibdeps -O --warnings=0 --ignore-missing-info "$root"/usr/bin/*)
  architecture=$(dpkg --print-architecture) size=$(du -sk "$root" | cut -f1)
  local control maintainer="${DEBFULLNAME:-Kvorum developers} <${DEBEMAIL:-kvorum@example.org}>"
  control=$(<deploy/debian/control)
  control=${control/@VERSION@/"$3"} control=${control/@ARCHITECTURE@/"$architecture"} control=${control/@SIZE@/"$size"}
  control=${control/@MAINTAINER@/"$maintainer"} control=${control/@LIBRARIES@/"${libraries#*Depends=}"}
  control=${control/@BUILD@/"$("$root/usr/bin/kvctl" version | cut -d' ' -f2-)"}
  echo "$control" >"$root/DEBIAN/control"
  dpkg-deb --root-owner-group -Zgzip -z6 --build "$root" "$4/kvorum_$3_$architecture.deb" >/dev/null
}

# [deb] [compose] [chart]: checks what `package` has built, in namespaces that have no route out.
package_check() {
  target_directory
  local parts=("$@") part tool built="$CARGO_TARGET_DIR/package" work="$CARGO_TARGET_DIR/package-check"
  [[ $# -gt 0 ]] || parts=(deb compose chart)
  for part in "${parts[@]}"; do
    [[ "$part" =~ ^(deb|compose|chart)$ ]] || die "package-check has no part $part: write deb, compose or chart"
  done
  compgen -G "$built/*.deb" >/dev/null || die "there is no package in $built: run ./dev package"
  [[ $EUID -eq 0 ]] || die "package-check needs root, for its namespaces"
  for tool in mmdebstrap systemd-nspawn buildah ip openssl curl python3; do
    have "$tool" ||
      die "missing: $tool. Run:  apt-get install mmdebstrap systemd-container buildah iproute2 openssl curl python3"
  done
  mkdir -p "$work"
  debian_root "$work/debian"
  if [[ "${parts[*]}" != deb ]]; then install_kubernetes; fi
  for part in "${parts[@]}"; do
    say "checking: $part"
    rm -rf "$work/run" && mkdir "$work/run"
    cp -a "$work/debian" "$work/run/root"
    tar -xzf "$built"/*.tar.gz -C "$work/run" --strip-components=2 --wildcards '*/bin/kvd'
    # Not to their own paths: those may lie in a home directory, which the service cannot see.
    foreign_libraries "$work/run/kvd" | xargs -r cp -L -t "$work/run/root/usr/local/lib"
    ldconfig -r "$work/run/root"
    # Every process of a check ends with its PID namespace.
    unshare --mount --net --pid --fork --kill-child --mount-proc \
      python3 -B "deploy/tests/check_$part.py" "$built" "$work/run" || die "$part failed: its logs are in $work/run"
  done
  rm -rf "$work/run"
  say "checked: ${parts[*]}"
}

# A minimal Debian with systemd: the machine that gets the package, and the base of the image.
debian_root() {
  [[ ! -d "$1" ]] || return 0
  say "installing Debian 12 into $1"
  rm -rf "$1.new"
  mmdebstrap --quiet --variant=apt --include=systemd,dbus,passwd,ca-certificates,man-db bookworm "$1.new" ||
    die "mmdebstrap failed: see above"
  mv "$1.new" "$1"
}

install_kubernetes() {
  local spec prefix
  for spec in kubernetes-{server,client}="$KUBERNETES_VERSION" "kubernetes-helm=$HELM_VERSION" etcd docker-compose; do
    prefix="$CARGO_TARGET_DIR/${spec/=/-}"
    install_from_conda_forge "$prefix" "$spec" || die "$spec could not be installed: it needs micromamba or conda"
    PATH="$prefix/bin:$PATH"
  done
}
