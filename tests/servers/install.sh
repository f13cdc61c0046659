# Installs programs in a cache of the user. The scripts of this folder source this file.
#
# Each program has its own folder there. Nothing is mounted, so the cache can be deleted between runs.
# shellcheck shell=bash

fail() {
    printf '%s: %s\n' "$0" "$1" >&2
    exit 1
}

if [[ -n ${BROKER_CACHE-} ]]; then
    cache=$(realpath --canonicalize-missing "$BROKER_CACHE")
elif ((EUID == 0)); then
    # PostgreSQL then runs as `nobody`, who cannot read the home of root.
    cache=/var/cache/windlass
else
    cache=${XDG_CACHE_HOME:-${HOME:?set it, or name a folder in BROKER_CACHE}/.cache}/windlass
fi

# The path becomes a part of scripts and of search paths.
[[ $cache != *[[:space:]:\$\`\"\\]* ]] ||
    fail "the servers cannot run in $cache; set BROKER_CACHE to a path without spaces, colons and special characters"

# once FOLDER COMMAND…: fills a folder of the cache with a command, unless that has succeeded before.
once() {
    local folder=$1
    [[ ! -e $folder/.installed ]] || return 0
    (
        umask 022
        mkdir -p "$cache" || fail 'set BROKER_CACHE to a folder that you may write to'
        exec 9>"$folder.lock"
        flock 9
        [[ ! -e $folder/.installed ]] || exit 0
        echo "installing ${folder##*/} in $cache"
        trap '(($? == 0)) || echo "$0: ${folder##*/} could not be installed; the cause is above"' EXIT
        rm -rf "$folder"
        "${@:2}"
        touch "$folder/.installed"
    ) >&2
}

# from_conda FOLDER PACKAGE…: creates an environment with packages of conda-forge. Without conda, Python does that.
from_conda() {
    local conda
    if conda=$(command -v micromamba || command -v mamba || command -v conda); then
        CONDA_PKGS_DIRS=$cache/downloads MAMBA_ROOT_PREFIX=$cache/downloads \
            "$conda" create --quiet --yes --override-channels --channel conda-forge --prefix "$@"
    else
        python3 "$(dirname "${BASH_SOURCE[0]}")/conda.py" "$cache/downloads" "$@"
    fi
}

# from_debian FOLDER SUITE PACKAGE…: unpacks packages of Debian with the libraries that they need, on any Linux.
#
# The C library stays that of the machine. DEBIAN_MIRROR can name another mirror.
from_debian() {
    local folder=$1 mirror=${DEBIAN_MIRROR:-https://deb.debian.org/debian} architecture files file sum
    local download=(curl --fail --silent --show-error --location --retry 3 --connect-timeout 30 --max-time 900)
    if ! hash curl 2>/dev/null; then
        once "$cache/curl" from_conda "$cache/curl" curl
        download[0]=$cache/curl/bin/curl
    fi
    architecture=$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')
    mkdir -p "$folder"
    "${download[@]}" --output "$folder/index.xz" "$mirror/dists/$2/main/binary-$architecture/Packages.xz"
    files=$(xz --decompress --stdout "$folder/index.xz" |
        awk -v wanted="${*:3}" -f "$(dirname "${BASH_SOURCE[0]}")/debian.awk")
    while read -r file sum; do
        "${download[@]}" --output "$folder/package.deb" "$mirror/$file"
        sha256sum --check --quiet <<<"$sum  $folder/package.deb"
        ar p "$folder/package.deb" data.tar.xz | tar --extract --xz --no-same-owner --directory "$folder"
    done <<<"$files"
    rm "$folder/package.deb" "$folder/index.xz"
}

# check_series SERIES TEXT: warns if TEXT names another series, because Debian testing moves on.
check_series() {
    echo "$2"
    [[ $2 == *[-v]"$1".* ]] || echo "$0: Debian has $2 in place of $1; update this script and the manual"
}

# Prints the search path for the libraries that `from_debian` has unpacked in a folder.
debian_libraries() {
    local system
    system=$(uname -m)-linux-gnu
    echo "$1/usr/lib/$system:$1/lib/$system:$1/usr/lib/$system/pulseaudio"
}

# from_npm FOLDER PACKAGE…
from_npm() {
    npm install --prefix "$1" --cache "$cache/downloads/npm" --no-audit --no-fund --loglevel=error "${@:2}"
}

# from_maven FOLDER GROUP:ARTIFACT:VERSION…: copies these artifacts and their dependencies to FOLDER/jars.
from_maven() {
    local dependency group artifact version
    mkdir -p "$1"
    {
        echo '<project><modelVersion>4.0.0</modelVersion>'
        echo '<groupId>windlass</groupId><artifactId>server</artifactId><version>1</version><dependencies>'
        for dependency in "${@:2}"; do
            IFS=: read -r group artifact version <<<"$dependency"
            echo "<dependency><groupId>$group</groupId><artifactId>$artifact</artifactId><version>$version</version></dependency>"
        done
        echo '</dependencies></project>'
    } >"$1/pom.xml"
    mvn --quiet --batch-mode --file "$1/pom.xml" -DoutputDirectory="$1/jars" \
        org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies
}

# Servers find these two if an installation has added them.
node_home=$cache/node-26
java_home=$cache/java-25
PATH=$node_home/bin:$java_home/bin:$PATH

# Installs Node, unless the machine has version 26 or later with npm.
need_node() {
    if [[ -d $node_home ]] || ! hash node npm 2>/dev/null || (($(node --print 'parseInt(process.versions.node)') < 26)); then
        once "$node_home" from_conda "$node_home" nodejs=26
        hash -r
    fi
}

# Installs a JDK and Maven, unless the machine has version 25 or later with Maven.
need_java() {
    if [[ -d $java_home ]] || ! hash javac mvn 2>/dev/null || ! [[ $(javac -version 2>&1) =~ javac\ (2[5-9]|[3-9][0-9]) ]]; then
        once "$java_home" from_conda "$java_home" openjdk=25 maven
        hash -r
        export JAVA_HOME=$java_home/lib/jvm
    fi
}

# Runs a program that refuses to run as root, in place of this script. It gets the current folder.
exec_unprivileged() {
    ((EUID == 0)) || exec "$@"
    chown -R nobody: .
    chmod o+x ..
    exec setpriv --reuid=nobody --regid="$(id -g nobody)" --clear-groups env HOME="$PWD" "$@"
}
