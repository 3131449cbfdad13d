/* Generates a random process tree and descriptor graph. After a restore, each process checks its
 * relations and its memory, and every descriptor against a model in shared memory. The environment
 * variable PLURIX_TEST_SEED selects another tree. */
#include "resource.h"
#include <poll.h>
#include <semaphore.h>
#include <sys/ioctl.h>
#include <sys/socket.h>
#include <sys/wait.h>

enum { PROCESSES = 16, SLOTS = 6, ACTIONS = 120 };
enum action { FORK, OPEN, DUPLICATE, CLOSE, USE, SESSION, GROUP, EXIT, RECORD, VERIFY };
enum kind { NAMED, UNNAMED, PIPE, SOCKET, KINDS };

static struct {
    struct { sem_t turn; pid_t pid; unsigned value; } processes[PROCESSES];
    /* The number of bytes written to and read from each object. Byte `i` has the value `i`. */
    struct { enum kind kind; int written, read; } objects[3 * ACTIONS + 1];
    int object_count;
    unsigned seed;
    enum action action;
    sem_t done;
} *model;

static struct slot { int object, ends[2]; } slots[SLOTS];
static int rank, relations[4];
static unsigned value;

static int choose(int count) { return rand_r(&model->seed) % count; }

static void close_slot(struct slot *it) {
    if (it->object) close(it->ends[0]), close(it->ends[1]);
    it->object = 0;
}

static void open_slot(struct slot *it) {
    char name[64];
    enum kind kind = model->objects[it->object = ++model->object_count].kind = choose(KINDS);
    if (kind == PIPE) return CHECK(pipe(it->ends) == 0);
    if (kind == SOCKET) return CHECK(socketpair(AF_UNIX, SOCK_STREAM, 0, it->ends) == 0);
    sprintf(name, "file-%d", it->object);
    it->ends[1] = open(name, O_WRONLY | O_CREAT | O_EXCL, 0600), it->ends[0] = open(name, O_RDONLY);
    CHECK(kind == NAMED || unlink(name) == 0);
}

/* Writes two bytes and reads one, which shows whether offsets and queues are still shared. */
static void use_slot(struct slot *it) {
    if (!it->object) return;
    int *written = &model->objects[it->object].written, *taken = &model->objects[it->object].read;
    char bytes[] = {*written, *written + 1};
    int queued;
    CHECK(ioctl(it->ends[0], FIONREAD, &queued) == 0 && queued == *written - *taken);
    if (queued < 100) *written += write(it->ends[1], bytes, 2);
    CHECK(read(it->ends[0], bytes, 1) == 1 && bytes[0] == (char)(*taken)++);
}

static void serve(void) {
    for (;; sem_post(&model->done)) {
        CHECK(sem_wait(&model->processes[rank].turn) == 0);
        struct slot *slot = &slots[choose(SLOTS)], *other = &slots[choose(SLOTS)];
        int now[] = {getpid(), getppid(), getpgrp(), getsid(0)}, child = choose(PROCESSES);
        switch (model->action) {
        case FORK:
            if (model->processes[child].pid) break;
            if (fork() > 0) serve();
            model->processes[rank = child].pid = getpid();
            break;
        case OPEN: close_slot(slot), open_slot(slot); break;
        case DUPLICATE:
            if (slot->object || !other->object) break;
            *slot = (struct slot){other->object, {dup(other->ends[0]), dup(other->ends[1])}};
            break;
        case CLOSE: close_slot(slot); break;
        case USE: use_slot(slot); break;
        case SESSION: setsid(); break;
        case GROUP: setpgid(0, 0); break;
        case EXIT: _exit(model->processes[rank].pid = 0);
        case RECORD:
            memcpy(relations, now, sizeof now);
            value = model->processes[rank].value = model->seed;
            break;
        case VERIFY:
            CHECK(!memcmp(relations, now, sizeof now) && value == model->processes[rank].value);
            for (int i = 0; i < SLOTS; i++) use_slot(&slots[i]);
        }
    }
}

/* Makes one process perform `action`, and waits until it is complete. */
static void command(int target, enum action action) {
    pid_t pid = model->processes[target].pid;
    if (!pid) return;
    int process = syscall(SYS_pidfd_open, pid, 0);
    model->action = action;
    sem_post(&model->processes[target].turn);
    if (action == EXIT) CHECK(poll(&(struct pollfd){process, POLLIN}, 1, -1) == 1);
    else CHECK(sem_timedwait(&model->done, &(struct timespec){time(NULL) + 60}) == 0);
    close(process);
}

static void command_all(enum action action) {
    for (int i = 0; i < PROCESSES; i++) command(i, action);
}

static void mutate(void) {
    for (int i = 0; i < ACTIONS; i++) {
        int target, action = choose(3) ? choose(RECORD) : choose(DUPLICATE);
        while (!model->processes[target = choose(PROCESSES)].pid) {}
        if (target || action != EXIT) command(target, action);
        if (i == ACTIONS / 2) checkpoint();
    }
    command_all(RECORD);
}

static void create(void) {
    model = (void *)map(sizeof *model / PAGE + 1, RW, MAP_SHARED, -1, 0);
    model->seed = atoi(getenv("PLURIX_TEST_SEED") ?: "1");
    sem_init(&model->done, 1, 0);
    for (int i = 0; i < PROCESSES; i++) sem_init(&model->processes[i].turn, 1, 0);
    pid_t first = fork();
    if (first == 0) serve();
    model->processes[0].pid = first;
    mutate();
}

static void verify(void) {
    static int round;
    command_all(VERIFY);
    round++ ? command_all(EXIT) : mutate();
}
