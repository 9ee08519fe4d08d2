#!/usr/bin/env bash
# Downloads Prometheus 3 from Debian's unstable suite, because the stable suites have only Prometheus 2.
#
# usage: prometheus3.sh     prints the directory that has `prometheus` and `promtool`
#
# apt checks the packages against Debian's signing keys. It works in a directory of its own, so this needs no root, and
# changes neither the machine's sources nor its packages. The programs are cached outside the checkout: remove the
# printed directory to get a newer version.
set -euo pipefail

readonly CACHE=${XDG_CACHE_HOME:-$HOME/.cache}/iroh-broker/prometheus3
readonly KEYRING=/usr/share/keyrings/debian-archive-keyring.gpg

fail() { echo "$*" >&2; exit 1; }

# The mirror from which this machine gets its own suite.
mirror() {
    local suite
    suite=$(. /etc/os-release && echo "${VERSION_CODENAME:-}")
    # shellcheck disable=SC2016  # $(REPO_URI) is apt's
    apt-get indextargets --no-release-info --format '$(REPO_URI)' "Release: $suite" "Component: main" | sed -n 1p
}

download() {
    local mirror package
    mirror=$(mirror)
    [ -n "$mirror" ] || fail "Prometheus 3 cannot be downloaded: apt's sources name no Debian mirror"
    WORK=$(mktemp -d "$CACHE/download.XXXXXX")
    trap 'rm -rf "$WORK"' EXIT
    cd "$WORK"
    mkdir -p lists/partial sources.list.d
    echo "deb [signed-by=$KEYRING] $mirror unstable main" >sources.list
    # The machine's hooks would clean its own cache. The suite's index expires in a week, and a mirror may be older.
    cat >apt.conf <<CONFIG
#clear APT::Update;
#clear Acquire::IndexTargets::deb::DEP-11;
Acquire::Check-Valid-Until "false";
Acquire::Languages "none";
Acquire::GzipIndexes "false";
APT::Sandbox::User "$(id -un)";
Dir::Etc::SourceList "$WORK/sources.list";
Dir::Etc::SourceParts "$WORK/sources.list.d";
Dir::State::Lists "$WORK/lists";
Dir::State::Status "/dev/null";
Dir::Cache "$WORK";
Dir::Cache::pkgcache "pkgcache.bin";
CONFIG
    apt-get -qq -c apt.conf update --error-on=any
    apt-get -qq -c apt.conf download prometheus promtool
    for package in ./*.deb; do dpkg-deb --extract "$package" root; done
    [[ $(root/usr/bin/prometheus --version) == "prometheus, version 3."* ]] ||
        fail "the Prometheus of Debian's unstable suite is not version 3, or does not run on this machine"
    mv root/usr/bin "$CACHE/bin"
}

mkdir -p "$CACHE"
exec 9>"$CACHE/lock"
flock 9
[ -d "$CACHE/bin" ] || download >&2
echo "$CACHE/bin"
