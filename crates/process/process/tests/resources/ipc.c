/* System V and POSIX IPC objects are refused while they exist. */
#include "resource.h"
#include <mqueue.h>
#include <sys/sem.h>

static void create(void) {
    verify();
}

static void verify(void) {
    int semaphore = semget(IPC_PRIVATE, 1, 0600);
    expect_refusal("System V semaphore");
    CHECK(semctl(semaphore, 0, IPC_RMID) == 0);
    char name[40];
    sprintf(name, "/plurix-test-%d-%d", getpid(), semaphore);
    int queue = mq_open(name, O_CREAT, 0600, NULL);
    CHECK(queue >= 0 && mq_unlink(name) == 0);
    expect_refusal("POSIX message queue");
    close(queue);
}
