#!/usr/bin/env bash
# Unpacks Debian packages into a folder, unless the folder exists. That needs no root, and starts no service.
#
# Usage: packaging/unpack_debian.sh [--with-dependencies] FOLDER PACKAGE...
#   --with-dependencies   also the packages that they depend on and that are not installed
set -euo pipefail

with_dependencies=false
if [ "$1" = --with-dependencies ]; then with_dependencies=true && shift; fi
folder=$(realpath --canonicalize-missing "$1") && shift
if [ -e "$folder" ]; then exit 0; fi
if ! command -v apt-get >/dev/null; then
  echo "this is no Debian, so these packages cannot be fetched: $*; put their files into $folder" >&2
  exit 1
fi

# Only root may refresh the system's lists of packages, which may be old or missing. So these are our own.
state=$(realpath --canonicalize-missing "$(dirname "$0")/../.cache/apt")
mkdir -p "$state/lists/partial" "$(dirname "$folder")"
exec 9>"$state/lock" && flock 9
if [ -e "$folder" ]; then exit 0; fi # another process was quicker
scratch=$(mktemp -d "$folder.XXXXXX")
trap 'rm -rf "$scratch"' EXIT
cd "$scratch"

apt() {
  apt-get -qq -o Dir::State::Lists="$state/lists" -o Dir::Cache="$state" -o Dir::Cache::Archives="$scratch" \
    -o Dir::Cache::pkgcache= -o Dir::Cache::srcpkgcache= -o Acquire::GzipIndexes=true -o Acquire::Languages=none \
    -o Debug::NoLocking=true -o APT::Sandbox::User=root "$@"
}
download() {
  apt download "$@" && { ! $with_dependencies || apt install --download-only --no-install-recommends "$@"; }
}
if ! download "$@" 2>/dev/null; then
  apt update || true # a source that fails need not be the one with these packages
  download "$@"
fi
for package in ./*.deb; do dpkg-deb --extract "$package" files; done
mv files "$folder"
