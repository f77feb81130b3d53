/* Preloaded into a node: a thread that gets SIGUSR2 hangs for good, as in a deadlock. */
#include <signal.h>
#include <unistd.h>

static void hang(int number) {
    (void)number;
    for (;;) {
        pause();
    }
}

__attribute__((constructor)) static void install(void) {
    signal(SIGUSR2, hang);
}
