/* System V semaphores and message queues retain their ids. POSIX message queues are refused. */
#include "resource.h"
#include <mqueue.h>
#include <sys/msg.h>
#include <sys/sem.h>

static int sets[200], queue, restores;
static struct { long type; char text[8]; } message = {5, "text"};

static void create(void) {
    /* A high slot, and then a high sequence number. */
    for (int i = 0; i < 200; i++) sets[i] = semget(IPC_PRIVATE, 3, 0640);
    for (int i = 0; i < 199; i++) CHECK(semctl(sets[i], 0, IPC_RMID) == 0);
    for (int i = 0; i < 200; i++) CHECK(semctl(semget(IPC_PRIVATE, 1, 0600), 0, IPC_RMID) == 0);
    sets[0] = sets[199], sets[1] = semget(IPC_PRIVATE, 3, 0640);
    struct sembuf changes[] = {{0, 9}, {0, -2, SEM_UNDO}, {1, 30000, SEM_UNDO}, {1, 1}, {2, 4}};
    CHECK(semop(sets[0], changes, 5) == 0);
    queue = msgget(has_companion() ? 42 : IPC_PRIVATE, IPC_CREAT | 0600);
    for (; message.type < 7; message.type++) CHECK(msgsnd(queue, &message, 5, 0) == 0);

    char name[40];
    sprintf(name, "/plurix-test-%d-%d", getpid(), queue);
    int posix = mq_open(name, O_CREAT, 0600, NULL);
    CHECK(posix >= 0 && mq_unlink(name) == 0);
    expect_refusal("POSIX message queue");
    close(posix);
    checkpoint();
}

static int has_values(int first, int second) {
    unsigned short it[3];
    return semctl(sets[0], 0, GETALL, it) == 0 && it[0] == first && it[1] == second && it[2] == 4;
}

static void verify(void) {
    struct semid_ds status;
    for (int i = 0; i < 2; i++) {
        CHECK(semctl(sets[i], 0, IPC_STAT, &status) == 0 && status.sem_perm.mode == 0640);
        CHECK((status.sem_otime == 0) == i);
    }
    CHECK(has_values(7, 30001) && (!has_companion() || msgget(42, 0) == queue));
    CHECK(msgrcv(queue, &message, 8, 0, IPC_NOWAIT) == 5 && !strcmp(message.text, "text"));
    CHECK(message.type == 5 + restores);
    if (++restores < 2) return;
    /* This applies the adjustments. */
    CHECK(unshare(CLONE_SYSVSEM) == 0 && has_values(9, 1));
    semctl(sets[0], 0, IPC_RMID), semctl(sets[1], 0, IPC_RMID), msgctl(queue, IPC_RMID, NULL);
}
