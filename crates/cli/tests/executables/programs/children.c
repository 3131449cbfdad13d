/* Starts programs in several ways, and uses a semaphore and a file that it maps meanwhile. Another
 * thread has written the arguments, so they are on another station. */
#include "steps.h"

#include <pthread.h>
#include <semaphore.h>
#include <signal.h>
#include <spawn.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>

/* The command spans several pages. */
static char *long_command, *environment[2];

static void *write_arguments(void *unused) {
    CHECK(asprintf(&long_command, "%9000s echo $GREETING", "") > 0);
    environment[0] = strdup("GREETING=hello");
    return unused;
}

static void prepare_in_thread(void) {
    pthread_t thread;
    CHECK(pthread_create(&thread, NULL, write_arguments, NULL) == 0);
    CHECK(pthread_join(thread, NULL) == 0);
}

static void *sleep_forever(void *unused) {
    for (;;) sleep(1000);
    return unused;
}

/* Only the nodes have a futex operation for barriers. */
static int is_distributed(void) {
    enum { FUTEX_BARRIER = 64 };
    static int word;
    return syscall(SYS_futex, &word, FUTEX_BARRIER, 1) >= 0;
}

static int exit_code_of(pid_t child) {
    int status;
    CHECK(waitpid(child, &status, 0) == child && WIFEXITED(status));
    return WEXITSTATUS(status);
}

static void spawn_with_redirection(void) {
    posix_spawn_file_actions_t actions;
    posix_spawn_file_actions_init(&actions);
    posix_spawn_file_actions_addopen(&actions, 1, "greeting", O_WRONLY | O_CREAT, 0600);
    char *arguments[] = {"sh", "-c", long_command, NULL};
    pid_t child;
    CHECK(posix_spawnp(&child, "sh", &actions, NULL, arguments, environment) == 0);
    CHECK(exit_code_of(child) == 0);
}

static void run_commands(void) { CHECK(WEXITSTATUS(system("cat greeting; exit 7")) == 7); }

static void spawn_missing_program(void) {
    pid_t child;
    CHECK(posix_spawn(&child, "missing", NULL, NULL, (char *[]){"x", NULL}, NULL) == ENOENT);
}

static void vfork_with_blocked_signals(void) {
    sigset_t all, previous;
    sigfillset(&all);
    CHECK(sigprocmask(SIG_BLOCK, &all, &previous) == 0);
    pid_t child = vfork();
    if (child == 0) execl("/bin/grep", "grep", "SigBlk", "/proc/self/status", NULL), _exit(127);
    CHECK(sigprocmask(SIG_SETMASK, &previous, NULL) == 0 && exit_code_of(child) == 0);
}

static void use_shared_mappings(void) {
    char name[32];
    sprintf(name, "/children-%d", getpid());
    sem_t *semaphore = sem_open(name, O_CREAT, 0600, 1);
    CHECK(semaphore != SEM_FAILED && sem_unlink(name) == 0);
    CHECK(sem_wait(semaphore) == 0 && sem_trywait(semaphore) < 0 && sem_post(semaphore) == 0);
    CHECK(sem_close(semaphore) == 0);

    int file = open("greeting", O_RDWR);
    volatile char *text = mmap(NULL, 5, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    CHECK(text != MAP_FAILED && text[0] == 'h');
    text[0] = 'j';
    CHECK(munmap((void *)text, 5) == 0);
    /* This probably reuses the address. */
    text = mmap(NULL, 5, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    CHECK(text != MAP_FAILED && text[0] == 0);
}

static void count_in_shared_memory(void) {
    enum { COUNT = 1000000 };
    int access = PROT_READ | PROT_WRITE;
    volatile long *counter = mmap(NULL, sizeof *counter, access, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    CHECK(counter != MAP_FAILED);
    for (int i = 0; i < COUNT; i++) ++*counter;
    CHECK(*counter == COUNT);
}

/* The child waits for another thread of its parent. */
static void *open_fifo(void *unused) {
    CHECK(close(open("fifo", O_WRONLY)) == 0);
    return unused;
}

static void spawn_blocking_child(void) {
    pthread_t thread;
    posix_spawn_file_actions_t actions;
    posix_spawn_file_actions_init(&actions);
    posix_spawn_file_actions_addopen(&actions, 0, "fifo", O_RDONLY, 0);
    CHECK(mkfifo("fifo", 0600) == 0 && pthread_create(&thread, NULL, open_fifo, NULL) == 0);
    pid_t child;
    CHECK(posix_spawnp(&child, "cat", &actions, NULL, (char *[]){"cat", NULL}, environment) == 0);
    CHECK(exit_code_of(child) == 0 && pthread_join(thread, NULL) == 0);
}

/* Makes Plurix patch the calls with which a child opens its files or reports a failure. */
static void use_fast_path(void) {
    for (int i = 0; i < 100; i++) {
        int file = open("scratch", O_WRONLY | O_CREAT, 0600);
        CHECK(write(file, "x", 1) == 1 && close(file) == 0);
    }
    FILE *maps = fopen("/proc/self/maps", "r");
    char line[4096];
    int has_grants = 0;
    while (fgets(line, sizeof line, maps)) has_grants |= strstr(line, "grants") != NULL;
    CHECK(fclose(maps) == 0 && has_grants == (getenv("DISTRIBUTED") != NULL));
}

/* Runs the action whose number is the argument. Most need the file that the first creates. */
int main(int count, char **arguments) {
    void (*actions[])(void) = {
        spawn_with_redirection,     run_commands,        spawn_missing_program,
        vfork_with_blocked_signals, use_shared_mappings, spawn_blocking_child,
        count_in_shared_memory,
    };
    use_fast_path();
    pthread_t thread;
    CHECK(count == 2 && pthread_create(&thread, NULL, sleep_forever, NULL) == 0);
    while (getenv("DISTRIBUTED") && !is_distributed()) usleep(10000);
    CHECK(pthread_create(&thread, NULL, sleep_forever, NULL) == 0);
    prepare_in_thread();
    actions[atoi(arguments[1])]();
}
