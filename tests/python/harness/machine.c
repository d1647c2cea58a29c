// A preloaded library that shows a process another machine.
//
// FAKE_THREADS is its number of hardware threads. FLUSH_DELAYS is a folder with a file for each slow device, which is named by the device's
// number and holds the milliseconds that a flush takes. Each delayed flush appends a dot to it.
#define _GNU_SOURCE
#include <fcntl.h>
#include <limits.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

int sched_getaffinity(pid_t process, size_t bytes, cpu_set_t *cpus) {
    const char *threads = getenv("FAKE_THREADS");
    CPU_ZERO_S(bytes, cpus);
    if (threads == NULL) {
        return syscall(SYS_sched_getaffinity, process, bytes, cpus) < 0 ? -1 : 0;
    }
    for (int left = atoi(threads); left > 0; left--) {
        CPU_SET_S(left - 1, bytes, cpus);
    }
    return 0;
}

static int flush_slowly(long call, int descriptor) {
    struct stat status = {0};
    char path[PATH_MAX];
    char number[8] = "";
    fstat(descriptor, &status);
    snprintf(path, sizeof path, "%s/%lu", getenv("FLUSH_DELAYS"), (unsigned long)status.st_dev);
    int setting = open(path, O_RDWR | O_APPEND | O_CLOEXEC);
    if (setting >= 0) {
        if (pread(setting, number, sizeof number - 1, 0) > 0 && write(setting, ".", 1) == 1) {
            usleep(atoi(number) * 1000);
        }
        close(setting);
    }
    return syscall(call, descriptor);
}

int fsync(int descriptor) { return flush_slowly(SYS_fsync, descriptor); }

int fdatasync(int descriptor) { return flush_slowly(SYS_fdatasync, descriptor); }
