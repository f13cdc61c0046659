# shellcheck shell=bash
# Lets a test fill the disk of a server.

# Builds disk.c into the folder above this data folder, and loads it into all later programs.
preload_disk() {
    local library
    library=$(dirname "$1")/disk.so
    cc -shared -fPIC -o "$library" "$(dirname "${BASH_SOURCE[0]}")/disk.c" -ldl
    chmod a+r "$library"
    export LD_PRELOAD=$library
}
