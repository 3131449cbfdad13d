/* System V shared memory that is shared with a child, read-only, detached, or removed. */
#include "resource.h"
#include <sys/sem.h>
#include <sys/shm.h>
#include <sys/wait.h>

static int shared, detached, semaphores, count = 1;
static char *memory, *view;

static void change(int index, int by, int flags) {
    CHECK(semop(semaphores, &(struct sembuf){index, by, flags}, 1) == 0);
}

static void create(void) {
    shared = shmget(IPC_PRIVATE, 2 * PAGE + 1, 0600), detached = shmget(IPC_PRIVATE, 9, 0600);
    CHECK(shmdt(strcpy(shmat(detached, NULL, 0), "detached")) == 0);
    memory = shmat(shared, NULL, 0), view = shmat(shared, NULL, SHM_RDONLY);
    memory[2 * PAGE] = count, semaphores = semget(IPC_PRIVATE, 3, 0600);
    CHECK(shmctl(shared, IPC_RMID, NULL) == 0 && mprotect(memory, PAGE, PROT_NONE) == 0);
    if (fork() == 0) {
        change(2, 1, SEM_UNDO);
        for (int i = 0; i < 3; i++) change(1, 1, 0), change(0, -1, 0), memory[2 * PAGE]++;
        _exit(0);
    }
    change(1, -1, 0);
    checkpoint();
}

static void verify(void) {
    struct shmid_ds status;
    CHECK(view[2 * PAGE] == count++ && mprotect(view, PAGE, RW) == -1 && !getcwd(memory, PAGE));
    change(0, 1, 0), change(1, -1, 0);
    CHECK(view[2 * PAGE] == count && shmctl(shared, IPC_STAT, &status) == 0);
    CHECK(status.shm_segsz == 2 * PAGE + 1 && status.shm_nattch == 6);
    char *text = shmat(detached, NULL, 0);
    CHECK(strcmp(text, "detached") == 0 && shmdt(text) == 0 && semctl(semaphores, 2, GETVAL) == 1);
    if (count < 3) return;
    change(0, 1, 0);
    CHECK(wait(NULL) > 0 && semctl(semaphores, 2, GETVAL) == 0);
    CHECK(shmdt(memory) == 0 && shmdt(view) == 0 && shmctl(shared, IPC_STAT, &status) == -1);
    shmctl(detached, IPC_RMID, NULL), semctl(semaphores, 0, IPC_RMID);
}
