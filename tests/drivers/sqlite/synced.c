// Shows what a power cut would leave: each sync of a file `name` also saves its content as `name.synced`.

#define _GNU_SOURCE
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

// Reads through the same descriptor, because closing another one would end the locks of SQLite.
int fsync(int file) {
    struct stat status;
    if (fstat(file, &status) != 0 || !S_ISREG(status.st_mode)) {
        return 0;
    }
    char link[32], path[PATH_MAX] = "", partial[PATH_MAX + 16], synced[PATH_MAX + 16], bytes[1 << 16];
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    if (readlink(link, path, sizeof path - 1) < 0) {
        abort();
    }
    snprintf(partial, sizeof partial, "%s.partial", path);
    snprintf(synced, sizeof synced, "%s.synced", path);
    int copy = open(partial, O_WRONLY | O_CREAT | O_TRUNC, 0600);
    ssize_t size;
    for (off_t offset = 0; (size = pread(file, bytes, sizeof bytes, offset)) > 0; offset += size) {
        if (write(copy, bytes, (size_t)size) != size) {
            abort();
        }
    }
    if (size < 0 || close(copy) != 0 || rename(partial, synced) != 0) {
        abort();
    }
    return 0;
}

int fdatasync(int file) {
    return fsync(file);
}
