/* Aliases, shared memory that is not writable at the checkpoint, and sealed memfds. */
#include "resource.h"
#include <sys/wait.h>

enum { SEALS = F_SEAL_WRITE | F_SEAL_GROW };
static char *whole, *tail, *protected[2], *constant, count = 1;
static const int protections[] = {PROT_READ, PROT_NONE};
static int sealed;

static void create(void) {
    int file = memfd_create("aliases", 0);
    CHECK(ftruncate(file, 3 * PAGE) == 0);
    whole = map(3, RW, MAP_SHARED, file, 0);
    tail = map(2, PROT_READ, MAP_SHARED, file, 1);
    close(file);
    whole[PAGE] = count;
    for (int i = 0; i < 2; i++) {
        *(protected[i] = map(1, RW, MAP_SHARED, -1, 0)) = count;
        CHECK(mprotect(protected[i], PAGE, protections[i]) == 0);
    }
    sealed = dup2(memfd_create("a/b", MFD_ALLOW_SEALING), 20);
    CHECK(write(sealed, "x", 1) == 1 && fcntl(sealed, F_ADD_SEALS, SEALS) == 0);
    constant = map(1, PROT_READ, MAP_SHARED, open("/proc/self/fd/20", O_RDONLY), 0);
}

static void verify(void) {
    CHECK(*tail == count);
    whole[PAGE] = ++count;
    CHECK(*tail == count);
    for (int i = 0; i < 2; i++) {
        CHECK(pread(sealed, protected[i], 1, 0) == -1 && mprotect(protected[i], PAGE, RW) == 0);
        if (fork() == 0) _exit(++*protected[i]);
        CHECK(wait(NULL) > 0 && *protected[i] == count);
        CHECK(mprotect(protected[i], PAGE, protections[i]) == 0);
    }
    char name[64] = "";
    CHECK(readlink("/proc/self/fd/20", name, 63) > 0 && !strcmp(name, "/memfd:a/b (deleted)"));
    CHECK(*constant == 'x' && (fcntl(sealed, F_GET_SEALS) & 15) == SEALS);
}
