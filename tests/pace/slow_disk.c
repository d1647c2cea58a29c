// A preloaded library that makes a process's reads of files share one disk of PACE_DISK_BYTES_PER_SECOND.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

#define SECOND 1000000000
// The rows of an index are shorter, and would come from the page cache.
#define BYTES_MIN 1024

static ssize_t (*next)(int, void *, size_t, off64_t);
static double byte_nanoseconds;
// When the disk has done all reads so far.
static _Atomic int64_t idle_at;

__attribute__((constructor)) static void configure(void) {
    next = dlsym(RTLD_NEXT, "pread64");
    byte_nanoseconds = SECOND / strtod(getenv("PACE_DISK_BYTES_PER_SECOND"), NULL);
}

ssize_t pread64(int file, void *buffer, size_t length, off64_t offset) {
    if (length < BYTES_MIN) return next(file, buffer, length, offset);
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    int64_t now = time.tv_sec * SECOND + time.tv_nsec;
    int64_t before = idle_at;
    int64_t done_at;
    do {
        done_at = (before > now ? before : now) + (int64_t)(length * byte_nanoseconds);
    } while (!atomic_compare_exchange_weak(&idle_at, &before, done_at));
    time = (struct timespec){done_at / SECOND, done_at % SECOND};
    clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &time, NULL);
    return next(file, buffer, length, offset);
}
