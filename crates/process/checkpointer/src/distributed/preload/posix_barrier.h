/* POSIX barriers.
 *
 * A distributed thread waits at the node that manages the barrier's futex, and does not write the
 * barrier. That node counts only the threads that are blocked there, so it has no lasting state.
 * At home the call fails, and the thread enters glibc's barrier. The others then have to follow it,
 * so the manager refuses them once such a thread sleeps.
 */

enum { FUTEX_BARRIER = 64 };

/* The beginning of `struct pthread_barrier` since glibc 2.23. Threads sleep on `round`. */
struct barrier {
    _Atomic uint32_t entered, round, count, is_shared;
};

static int wait_at_barrier(pthread_barrier_t *opaque) {
    struct barrier *it = (struct barrier *)opaque;
    long result = -EAGAIN;
    while ((result == -EAGAIN || result == -EINTR) && !it->is_shared &&
           it->entered % it->count == 0)
        result = system_call(SYS_futex, &it->round, FUTEX_BARRIER, it->count, 0);
    return result < 0 ? pthread_barrier_wait(opaque) : result * PTHREAD_BARRIER_SERIAL_THREAD;
}

static bool has_known_barriers(void) {
    union {
        pthread_barrier_t opaque;
        uint32_t words[4];
    } probe;
    memset(&probe, -1, sizeof probe);
    return pthread_barrier_init && pthread_barrier_init(&probe.opaque, NULL, 7) == 0 &&
           memcmp(probe.words, (uint32_t[]){0, 0, 7, 0}, sizeof probe.words) == 0;
}
