// For LD_PRELOAD: each sync takes as many milliseconds as the file in SYNC_DELAY_FILE says, and no longer if there is
// no such file. A change of the file also affects the syncs that have begun.
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static long now_ms(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

static long delay_ms(void) {
    long delay = 0;
    FILE *file = fopen(getenv("SYNC_DELAY_FILE"), "re");
    if (file) {
        if (fscanf(file, "%ld", &delay) != 1) abort();
        fclose(file);
    }
    return delay;
}

static int sync_slowly(long call, int file) {
    for (long begin = now_ms(); now_ms() - begin < delay_ms();) usleep(10000);
    return syscall(call, file);
}

int fsync(int file) { return sync_slowly(SYS_fsync, file); }
int fdatasync(int file) { return sync_slowly(SYS_fdatasync, file); }
