/* A wall clock that the wire simulator sets, for preloading into a server. Monotonic clocks stay real.
 *
 * The file $TENURE_WIRE_CLOCK has the microseconds since 1970 twice. A reader that races with a write sees two different
 * values, and reads again. */
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/time.h>
#include <time.h>

static int64_t microseconds(void) {
    static const volatile int64_t *copies;
    if (copies == NULL) {
        int file = open(getenv("TENURE_WIRE_CLOCK"), O_RDONLY);
        void *mapped = mmap(NULL, 2 * sizeof(int64_t), PROT_READ, MAP_SHARED, file, 0);
        if (mapped == MAP_FAILED) abort();
        copies = mapped;
    }
    for (;;) {
        int64_t first = copies[0];
        if (first == copies[1]) return first;
    }
}

int gettimeofday(struct timeval *restrict result, void *restrict zone) {
    (void)zone;
    int64_t now = microseconds();
    result->tv_sec = now / 1000000;
    result->tv_usec = now % 1000000;
    return 0;
}

time_t time(time_t *result) {
    time_t seconds = microseconds() / 1000000;
    if (result != NULL) *result = seconds;
    return seconds;
}
