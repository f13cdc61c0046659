// Sets the wall clock of a process forward by an hour while the file in CLOCK_JUMP exists. Load it with LD_PRELOAD.

#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    if (result == 0 && clock == CLOCK_REALTIME && access(getenv("CLOCK_JUMP"), F_OK) == 0) {
        time->tv_sec += 3600;
    }
    return result;
}

int gettimeofday(struct timeval *time, void *zone) {
    struct timespec exact;
    int result = clock_gettime(CLOCK_REALTIME, &exact);
    time->tv_sec = exact.tv_sec;
    time->tv_usec = exact.tv_nsec / 1000;
    return result;
}
