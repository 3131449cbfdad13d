/* An interval timer, and a POSIX timer whose id follows a deleted one. */
#include "resource.h"
#include <sys/time.h>
#include <time.h>

static timer_t timer;
static sigset_t signals;

static void *create_timer(void *unused) {
    struct sigevent event = {{.sival_int = 7}, SIGRTMIN, SIGEV_THREAD_ID};
    event._sigev_un._tid = gettid();
    CHECK(timer_create(CLOCK_MONOTONIC, &event, &timer) == 0);
    return NULL;
}

static void create(void) {
    sigaddset(&signals, SIGRTMIN);
    sigprocmask(SIG_BLOCK, &signals, NULL);
    pthread_join(start_thread(create_timer, NULL), NULL);
    expect_refusal("timer");
    timer_delete(timer);
    create_timer(NULL);
    timer_settime(timer, 0, &(struct itimerspec){{9000}, {9000}}, NULL);
    setitimer(ITIMER_REAL, &(struct itimerval){{8000}, {8000}}, NULL);
}

static void verify(void) {
    struct itimerval real;
    struct itimerspec old;
    siginfo_t info;
    CHECK(getitimer(ITIMER_REAL, &real) == 0);
    CHECK(real.it_interval.tv_sec == 8000 && real.it_value.tv_sec > 0);
    CHECK(timer_settime(timer, 0, &(struct itimerspec){{9000}, {0, 1}}, &old) == 0);
    CHECK(old.it_interval.tv_sec == 9000 && old.it_value.tv_sec > 0);
    CHECK(sigwaitinfo(&signals, &info) > 0 && info.si_int == 7);
}
