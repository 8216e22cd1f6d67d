/* Fault injection for a node, loaded with LD_PRELOAD: a hanging disk and a skewed clock.
 *
 * $EVERLOG_TEST_MACHINE is a directory. While it has a file "hangs", writes and syncs of files in its subdirectory "data"
 * block. The file "clock" holds the offset of the wall clock in seconds. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

static const char *of_machine(char *path, const char *name) {
    const char *directory = getenv("EVERLOG_TEST_MACHINE");
    if (!directory) return nullptr;
    snprintf(path, PATH_MAX, "%s/%s", directory, name);
    return path;
}

static void wait_for_disk(int descriptor) {
    char hangs[PATH_MAX], data[PATH_MAX], link[64], file[PATH_MAX];
    if (!of_machine(hangs, "hangs") || access(hangs, F_OK)) return;
    of_machine(data, "data/");
    snprintf(link, sizeof link, "/proc/self/fd/%d", descriptor);
    ssize_t length = readlink(link, file, sizeof file - 1);
    if (length <= 0) return;
    file[length] = 0;
    while (!strncmp(file, data, strlen(data)) && !access(hangs, F_OK)) usleep(20000);
}

ssize_t pwrite64(int descriptor, const void *bytes, size_t count, off64_t offset) {
    static ssize_t (*next)(int, const void *, size_t, off64_t);
    if (!next) next = dlsym(RTLD_NEXT, "pwrite64");
    wait_for_disk(descriptor);
    return next(descriptor, bytes, count, offset);
}

int fdatasync(int descriptor) {
    static int (*next)(int);
    if (!next) next = dlsym(RTLD_NEXT, "fdatasync");
    wait_for_disk(descriptor);
    return next(descriptor);
}

int clock_gettime(clockid_t which, struct timespec *time) {
    static int (*next)(clockid_t, struct timespec *);
    if (!next) next = dlsym(RTLD_NEXT, "clock_gettime");
    int result = next(which, time);
    char path[PATH_MAX];
    if (which != CLOCK_REALTIME || !of_machine(path, "clock")) return result;
    FILE *clock = fopen(path, "r");
    long ahead = 0;
    if (clock && fscanf(clock, "%ld", &ahead) == 1) time->tv_sec += ahead;
    if (clock) fclose(clock);
    return result;
}
