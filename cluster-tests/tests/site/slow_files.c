/* A preloaded library that gives a node's file operations the faults of dependencies.py.
 *
 * A file such as `disk.hanging` in the working directory enables one fault. The disk is every flush
 * of data, and the directory is every file that is opened below `shared/`. */

#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static int is_enabled(const char *dependency, const char *fault) {
    char path[64];
    snprintf(path, sizeof path, "%s.%s", dependency, fault);
    return access(path, F_OK) == 0;
}

/* Delays an operation, and returns whether it fails. */
static int fails(const char *dependency) {
    while (is_enabled(dependency, "hanging")) usleep(50000);
    if (is_enabled(dependency, "slow")) usleep(900000);
    if (!is_enabled(dependency, "refusing")) return 0;
    errno = EIO;
    return 1;
}

int fdatasync(int file) { return fails("disk") ? -1 : syscall(SYS_fdatasync, file); }

int open64(const char *path, int flags, ...) {
    va_list arguments;
    va_start(arguments, flags);
    int mode = flags & O_CREAT ? va_arg(arguments, int) : 0;
    va_end(arguments);

    if (strstr(path, "shared/") && fails("directory")) return -1;
    return syscall(SYS_openat, AT_FDCWD, path, flags, mode);
}
