/* Adds the seconds in the file OFFSET_FILE to the wall clock of each process that loads this library.
 *
 * libfaketime needs variables of the environment, which a site does not pass to its workers, and opens its file again
 * and again, which their sandbox forbids. This library maps the file once, before the sandbox closes.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <semaphore.h>
#include <stdint.h>
#include <sys/mman.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static const volatile int64_t *offset_s = MAP_FAILED;

__attribute__((constructor)) static void map_offset(void) {
    int file = open(OFFSET_FILE, O_RDONLY);
    offset_s = mmap(NULL, sizeof *offset_s, PROT_READ, MAP_SHARED, file, 0);
    close(file);
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    static int (*real)(clockid_t, struct timespec *);
    if (!real) real = dlsym(RTLD_NEXT, "clock_gettime");
    int error = real(clock, now);
    if (!error && offset_s != MAP_FAILED && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE))
        now->tv_sec += *offset_s;
    return error;
}

int gettimeofday(struct timeval *result, void *zone) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    TIMESPEC_TO_TIMEVAL(result, &now);
    return 0;
}

time_t time(time_t *result) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    return result ? (*result = now.tv_sec) : now.tv_sec;
}

/* Pythons that were built with old headers, such as conda-forge's, time their locks by the wall clock. */
int sem_timedwait(sem_t *semaphore, const struct timespec *deadline) {
    struct timespec unshifted = *deadline;
    if (offset_s != MAP_FAILED) unshifted.tv_sec -= *offset_s;
    return sem_clockwait(semaphore, CLOCK_REALTIME, &unshifted);
}
