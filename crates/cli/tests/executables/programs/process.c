/* Checks that a process observes nothing of a checkpoint or a restore: its threads and locks, its
 * signals, timers and clocks, its descriptors and its memory. */
#include "steps.h"

#include <fenv.h>
#include <pthread.h>
#include <semaphore.h>
#include <signal.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>

#ifndef SPARSE_SHIFT
#define SPARSE_SHIFT 28
#endif

#ifndef TICK_NS
#define TICK_NS 20000000
#endif

#ifndef SHARING
#define SHARING MAP_SHARED
#endif

enum { WORKERS = 4, PAGE = 4096, ARRAY_PAGES = 6000 };

static pthread_barrier_t barrier;
static pthread_mutex_t recursive, robust, plain = PTHREAD_MUTEX_INITIALIZER;
static pthread_rwlock_t rwlock = PTHREAD_RWLOCK_INITIALIZER;
static pthread_cond_t never = PTHREAD_COND_INITIALIZER;
static pthread_t waiter, owner, sleeper, poller;
static sem_t signaled, ticked, release_owner;
static long total;
static int channel[2], event, poll_set;
static char alternate_stack[1 << 16];
static __thread long local;

static double now(clockid_t clock) {
    struct timespec time;
    CHECK(clock_gettime(clock, &time) == 0);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static void *work(void *index) {
    char name[16], found[16];
    snprintf(name, sizeof name, "worker-%ld", (long)index);
    pthread_setname_np(pthread_self(), name);
    fesetround(FE_UPWARD);
    double used = 0;
    for (int step = 0, id = gettid(); step < STEPS; step++) {
        pthread_barrier_wait(&barrier);
        CHECK(pthread_rwlock_wrlock(&rwlock) == 0);
        total += ++local * (long)index;
        CHECK(pthread_rwlock_unlock(&rwlock) == 0);
        volatile double third = 1;
        CHECK(third / 3 > 1.0 / 3 && gettid() == id && sched_getcpu() >= 0);
        CHECK(pthread_getname_np(pthread_self(), found, sizeof found) == 0 && !strcmp(name, found));
        CHECK(now(CLOCK_THREAD_CPUTIME_ID) >= used);
        used = now(CLOCK_THREAD_CPUTIME_ID) - 1e-5;
    }
    return (void *)local;
}

static void *wait_forever(void *unused) {
    pthread_mutex_lock(&plain);
    for (;;) pthread_cond_wait(&never, &plain);
    return unused;
}

static void *die_with_lock(void *unused) {
    pthread_mutex_lock(&robust);
    while (sem_wait(&release_owner) != 0) {}
    return unused;
}

static void *sleep_repeatedly(void *unused) {
    for (;;) {
        double start = now(CLOCK_MONOTONIC);
        CHECK(usleep(150000) == 0 && now(CLOCK_MONOTONIC) - start >= 0.14);
    }
    return unused;
}

static void *wait_for_event(void *unused) {
    struct epoll_event found;
    CHECK(epoll_wait(poll_set, &found, 1, -1) == 1 && found.data.u64 == 1UL << 40);
    return unused;
}

static void *do_nothing(void *value) { return value; }

static void on_signal(int signal) {
    char marker;
    if (signal == SIGUSR1) CHECK((size_t)(&marker - alternate_stack) < sizeof alternate_stack);
    if (signal == SIGUSR1 || signal == SIGUSR2) sem_post(&signaled);
}

static void on_tick(union sigval unused) { (void)unused, sem_post(&ticked); }

static long recurse(int depth) {
    volatile char frame[PAGE];
    frame[depth % PAGE] = 1;
    return depth == 0 ? 0 : recurse(depth - 1) + frame[depth % PAGE];
}

static void start_threads(pthread_t workers[]) {
    pthread_mutexattr_t attributes;
    pthread_mutexattr_init(&attributes);
    pthread_mutexattr_settype(&attributes, PTHREAD_MUTEX_RECURSIVE);
    pthread_mutex_init(&recursive, &attributes);
    pthread_mutexattr_setrobust(&attributes, PTHREAD_MUTEX_ROBUST);
    pthread_mutex_init(&robust, &attributes);
    pthread_barrier_init(&barrier, NULL, WORKERS + 1);
    for (long i = 0; i < WORKERS; i++) pthread_create(&workers[i], NULL, work, (void *)i);
    pthread_create(&waiter, NULL, wait_forever, NULL);
    pthread_create(&owner, NULL, die_with_lock, NULL);
    pthread_create(&sleeper, NULL, sleep_repeatedly, NULL);
    pthread_create(&poller, NULL, wait_for_event, NULL);
}

static long start_time(void) {
    long ticks;
    FILE *file = fopen("/proc/self/stat", "r");
    for (int field = 0; field < 21; field++) CHECK(fscanf(file, "%*s") == 0);
    CHECK(fscanf(file, "%ld", &ticks) == 1 && fclose(file) == 0);
    return ticks;
}

int main(int count, char **arguments) {
    pthread_t workers[WORKERS], thread;
    sigset_t blocked, pending;
    sigemptyset(&blocked), sigaddset(&blocked, SIGUSR2), sigprocmask(SIG_BLOCK, &blocked, NULL);
    sigaltstack(&(stack_t){.ss_sp = alternate_stack, .ss_size = sizeof alternate_stack}, NULL);
    struct sigaction action = {.sa_handler = on_signal, .sa_flags = SA_ONSTACK};
    sigaction(SIGUSR1, &action, NULL), sigaction(SIGUSR2, &action, NULL);
    signal(SIGHUP, SIG_IGN), kill(getpid(), SIGUSR2), alarm(1000), umask(027);
    timer_t timer;
    struct sigevent notification = {.sigev_notify = SIGEV_THREAD, .sigev_notify_function = on_tick};
    for (int i = 0; i < 2; i++) {
        if (i > 0) timer_delete(timer);
        CHECK(timer_create(CLOCK_MONOTONIC, &notification, &timer) == 0);
    }
    timer_settime(timer, 0, &(struct itimerspec){{0, TICK_NS}, {0, TICK_NS}}, NULL);
    CHECK(pipe2(channel, O_CLOEXEC) == 0 && (event = eventfd(0, 0)) >= 0);
    struct epoll_event interest = {EPOLLIN, {.u64 = 1UL << 40}};
    CHECK(epoll_ctl(poll_set = epoll_create1(0), EPOLL_CTL_ADD, event, &interest) == 0);
    start_threads(workers);

    int access = PROT_READ | PROT_WRITE, flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
    char *sparse = mmap(NULL, 256L << SPARSE_SHIFT, access, flags, -1, 0), path[2][4096] = {"", ""};
    long *array = mmap(NULL, ARRAY_PAGES * PAGE, access, flags, -1, 0), *grown = NULL, sum = 0;
    long *hidden = mmap(NULL, PAGE, access, flags, -1, 0);
    long *shared = mmap(NULL, PAGE, access, SHARING | MAP_ANONYMOUS, -1, 0);
    CHECK(sparse != MAP_FAILED && readlink("/proc/self/exe", path[0], PAGE) > 0);
    for (long i = 0; i < ARRAY_PAGES * PAGE / 8; i++) array[i] = i * 2654435761;
    CHECK(pthread_mutex_lock(&recursive) == 0);
    double times[3] = {0};
    long started = start_time();
    for (int step = 0, id = getpid(); step < STEPS; step++) {
        begin_step(step);
        pthread_barrier_wait(&barrier);
        CHECK(step % 10 != 0 || start_time() == started);
        void *result;
        pthread_create(&thread, NULL, do_nothing, &sum);
        CHECK(pthread_join(thread, &result) == 0 && result == &sum && getpid() == id);
        CHECK(pthread_mutex_lock(&recursive) == 0 && pthread_mutex_unlock(&recursive) == 0);
        CHECK(pthread_kill(pthread_self(), SIGUSR1) == 0 && sem_trywait(&signaled) == 0);
        CHECK(write(channel[1], &step, sizeof step) == sizeof step);
        double next[3] = {now(CLOCK_MONOTONIC), now(CLOCK_BOOTTIME), clock()};
        for (int i = 0; i < 3; i++) {
            CHECK(next[i] >= times[i] && (step == 0 || i == 2 || next[i] < times[i] + 500));
            times[i] = next[i];
        }
        sparse[(long)step << SPARSE_SHIFT] = step;
        for (int i = 0; i < 50; i++) array[(step * 7919 + i * 104729L) % ARRAY_PAGES * PAGE / 8]++;
        if (step % 10 == 0) madvise(array + step * PAGE, 3 * PAGE, MADV_DONTNEED);
        grown = realloc(grown, (step + 1) * 8L * PAGE);
        grown[step * PAGE] = step;
        mprotect(hidden, PAGE, access), *hidden += ++*shared, mprotect(hidden, PAGE, PROT_NONE);
        CHECK(sbrk(PAGE) != (void *)-1);
    }
    for (int step = 0, found; step < STEPS; step++) {
        CHECK(read(channel[0], &found, sizeof found) == sizeof found && found == step);
        CHECK(sparse[(long)step << SPARSE_SHIFT] == (char)step && grown[step * PAGE] == step);
    }
    for (long i = 0; i < ARRAY_PAGES * PAGE / 8; i++) sum = sum * 31UL + array[i];
    mprotect(hidden, PAGE, access);
    for (int i = 0; i < WORKERS; i++) pthread_join(workers[i], NULL);
    printf("%ld %ld %ld %ld\n", sum, total, *hidden, recurse(1500));

    CHECK(pthread_cancel(waiter) == 0 && pthread_join(waiter, NULL) == 0);
    CHECK(sem_post(&release_owner) == 0 && pthread_join(owner, NULL) == 0);
    CHECK(pthread_mutex_lock(&robust) == EOWNERDEAD && pthread_mutex_unlock(&recursive) == 0);
    CHECK(eventfd_write(event, 1) == 0 && pthread_join(poller, NULL) == 0);
    CHECK(sigpending(&pending) == 0 && sigismember(&pending, SIGUSR2));
    CHECK(sigprocmask(SIG_UNBLOCK, &blocked, NULL) == 0 && sem_trywait(&signaled) == 0);
    while (sem_trywait(&ticked) == 0) {}
    CHECK(sem_wait(&ticked) == 0 && alarm(0) > 500 && raise(SIGHUP) == 0 && umask(0) == 027);
    CHECK(fcntl(channel[0], F_GETFD) == FD_CLOEXEC && fcntl(event, F_GETFD) == 0);
    CHECK(readlink("/proc/self/exe", path[1], PAGE) > 0 && strcmp(path[0], path[1]) == 0);
    struct rlimit stack;
    getrlimit(RLIMIT_STACK, &stack);
    printf("%s %s, user %d, stack %ld\n", path[0], arguments[0], getuid(), (long)stack.rlim_cur);
    return 7;
}
