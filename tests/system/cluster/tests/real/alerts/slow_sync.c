/* Makes every sync of a file take as many milliseconds more as the file SLOW_SYNC_FILE says. Loaded
 * into a node with LD_PRELOAD, it is a slow disk that needs no root. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

/* A waiting sync reads the file again after this time, so that a test can end a hang. */
#define STEP_MS 100

static int delay_ms(void) {
    int ms = 0;
    FILE *told = fopen(getenv("SLOW_SYNC_FILE"), "r");
    if (told == NULL)
        return 0;
    if (fscanf(told, "%d", &ms) != 1)
        ms = 0;
    fclose(told);
    return ms;
}

static void wait_as_told(void) {
    int left_ms;
    for (int waited_ms = 0; (left_ms = delay_ms() - waited_ms) > 0; waited_ms += STEP_MS)
        usleep((left_ms < STEP_MS ? left_ms : STEP_MS) * 1000);
}

int fdatasync(int file) {
    int (*sync)(int) = (int (*)(int))dlsym(RTLD_NEXT, "fdatasync");
    wait_as_told();
    return sync(file);
}

int fsync(int file) {
    int (*sync)(int) = (int (*)(int))dlsym(RTLD_NEXT, "fsync");
    wait_as_told();
    return sync(file);
}
