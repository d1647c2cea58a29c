// A preloaded library that makes a process's clocks follow a simulation. See node_clock.py.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>

#define SECOND 1000000000
// Real time still counts a little, so that a timer fires while the simulation waits for it.
#define SLOWDOWN 32

// In nanoseconds: the real time at which the simulation began, and the simulated time since then.
static const volatile struct { int64_t began, simulated; } *shared;

__attribute__((constructor)) static void map_file(void) {
    shared = mmap(NULL, sizeof *shared, PROT_READ, MAP_SHARED, open(getenv("PACE_CLOCK_FILE"), O_RDONLY | O_CLOEXEC), 0);
    if (shared == MAP_FAILED) abort();
}

static int read_real(clockid_t clock, struct timespec *time) {
    static int (*next)(clockid_t, struct timespec *);
    if (!next) next = dlsym(RTLD_NEXT, "clock_gettime");
    return next(clock, time);
}

static int64_t nanoseconds(struct timespec time) { return time.tv_sec * SECOND + time.tv_nsec; }

static struct timespec shifted(struct timespec time, int64_t by) {
    int64_t sum = nanoseconds(time) + by;
    return (struct timespec){sum / SECOND, sum % SECOND};
}

// How far the process's clock is ahead of the real one.
static int64_t lead(struct timespec real) {
    int64_t elapsed = shared ? nanoseconds(real) - shared->began : 0;
    return elapsed > 0 ? shared->simulated + elapsed / SLOWDOWN - elapsed : 0;
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = read_real(clock, time);
    if (clock == CLOCK_MONOTONIC || clock == CLOCK_BOOTTIME) *time = shifted(*time, lead(*time));
    struct timespec monotonic;
    if (clock == CLOCK_REALTIME && read_real(CLOCK_MONOTONIC, &monotonic) == 0) *time = shifted(*time, lead(monotonic));
    return result;
}

// Rust's timed waits pass the kernel a deadline, which must be in real time.
long syscall(long number, ...) {
    static long (*next)(long, ...);
    if (!next) next = dlsym(RTLD_NEXT, "syscall");
    long words[6];
    va_list arguments;
    va_start(arguments, number);
    for (int at = 0; at < 6; at++) words[at] = va_arg(arguments, long);
    va_end(arguments);
    struct timespec now, deadline;
    if (number == SYS_futex && (int)words[1] == FUTEX_WAIT_BITSET_PRIVATE && words[3]) {
        read_real(CLOCK_MONOTONIC, &now);
        deadline = shifted(*(struct timespec *)words[3], -lead(now));
        words[3] = (long)&deadline;
    }
    return next(number, words[0], words[1], words[2], words[3], words[4], words[5]);
}
