/* Usage: rewriter MIB CHANGING_MIB. Rewrites a part of its memory until the file "../1" exists.
 * Fails if its pages are from different moments, or if it notices a child process. Prevents
 * checkpoints while the file "../obstacle" exists. */
#define _GNU_SOURCE
#include <assert.h>
#include <fcntl.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

static uint64_t mix(uint64_t word) { return (word ^ word >> 29) * 0xbf58476d1ce4e5b9; }
static uint64_t value(uint64_t index, uint64_t pass) { return mix(mix(index << 32 | pass)); }

/* Keeps a pipe in packet mode open while the file exists. */
static void update_obstacle(void) {
    static int ends[2], is_open;
    if (is_open == (access("../obstacle", F_OK) == 0)) return;
    is_open = !is_open;
    assert(is_open ? pipe2(ends, O_DIRECT) == 0 : close(ends[0]) == 0 && close(ends[1]) == 0);
}

int main(int count, char **arguments) {
    assert(count == 3);
    size_t size = atol(arguments[1]) << 17, changing = atol(arguments[2]) << 17;
    uint64_t *words = mmap(0, size * 8, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    assert(madvise(words, 4096, MADV_DONTFORK) == 0);
    assert(madvise(words + 512, 4096, MADV_WIPEONFORK) == 0);
    signal(SIGCHLD, _exit);
    for (size_t i = 0; i < size; i++) words[i] = value(i, 0);
    fputs("point 1\n", stderr);
    for (uint64_t pass = 0, is_last = 0; !is_last; pass++) {
        is_last = access("../1", F_OK) == 0;
        for (size_t i = changing; i-- > 0;) {
            assert(words[i] == value(i, pass));
            words[i] = value(i, pass + 1);
        }
        assert(waitpid(-1, NULL, __WALL | WNOHANG) == -1);
        update_obstacle();
        usleep(1000);
    }
    for (size_t i = changing; i < size; i++) assert(words[i] == value(i, 0));
    puts("intact");
}
