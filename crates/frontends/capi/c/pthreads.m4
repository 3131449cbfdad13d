divert(-1)
dnl PARMACS macros for POSIX threads, used as the reference in tests and benchmarks.
dnl Usage: m4 pthreads.m4 program.C > program.c; cc -pthread program.c

define(PT_HEAD, `
#include <assert.h>
#include <malloc.h>
#include <pthread.h>
#include <stdlib.h>
#include <sys/time.h>
#include <unistd.h>
')
define(MAIN_ENV, `PT_HEAD()
pthread_t pt_threads[256];
long pt_count;
')
define(EXTERN_ENV, `PT_HEAD()
extern pthread_t pt_threads[256];
extern long pt_count;
')
define(ENV, `')
define(MAIN_INITENV, `{;}')
define(MAIN_END, `{ exit(0); }')
define(PROBEND, `{;}')
define(THREAD_INIT_FREE, `{;}')
define(PT_CREATE, `{ int pt_error = pthread_create(&pt_threads[pt_count++], 0, (void *(*)(void *))($1), (void *)($2)); assert(pt_error == 0); }')
define(CREATE, `ifelse(`$2', `', `PT_CREATE($1, 0)', `{
  if (__builtin_classify_type($2) == 5) PT_CREATE($1, (long)($2))
  else {
    long pt_left = (long)($2);
    while (--pt_left > 0) PT_CREATE($1, 0)
    void (*volatile pt_self)() = (void (*)())($1);
    pt_self();
  }
}')')
define(WAIT_FOR_END, `{ while (pt_count > 0) pthread_join(pt_threads[--pt_count], 0); }')
define(NEWPROC, `')
define(G_MALLOC, `memalign(4096, $1)')
define(G_MALLOC_F, `G_MALLOC($1)')
define(G_FREE, `free($1)')
define(NU_MALLOC, `G_MALLOC($1)')
define(NU_MALLOC_F, `G_MALLOC($1)')
define(NU_FREE, `free($1)')
define(SH_MALLOC, `G_MALLOC($1)')
define(BARDEC, `pthread_barrier_t $1;')
define(BARINIT, `{ pthread_barrier_init(&($1), 0, $2); }')
define(BARRIER, `{ pthread_barrier_wait(&($1)); }')
define(BAREXCLUDE, `{;}')
define(BARINCLUDE, `{;}')
define(LOCKDEC, `pthread_mutex_t $1;')
define(LOCKINIT, `{ pthread_mutex_init(&($1), 0); }')
define(LOCK, `{ pthread_mutex_lock(&($1)); }')
define(UNLOCK, `{ pthread_mutex_unlock(&($1)); }')
define(NLOCKDEC, `LOCKDEC($1)')
define(NLOCKINIT, `LOCKINIT($1)')
define(NLOCK, `LOCK($1)')
define(NUNLOCK, `UNLOCK($1)')
define(ALOCKDEC, `pthread_mutex_t $1[$2];')
define(ALOCKINIT, `{ long pt_lock; for (pt_lock = 0; pt_lock < (long)($2); pt_lock++) pthread_mutex_init(&($1)[pt_lock], 0); }')
define(ALOCK, `{ pthread_mutex_lock(&($1)[$2]); }')
define(AULOCK, `{ pthread_mutex_unlock(&($1)[$2]); }')
define(AUNLOCK, `AULOCK($1, $2)')
define(CONDVARDEC, `pthread_cond_t $1;')
define(CONDVARINIT, `{ pthread_cond_init(&($1), 0); }')
define(CONDVARWAIT, `{ pthread_cond_wait(&($1), &($2)); }')
define(CONDVARSIGNAL, `{ pthread_cond_signal(&($1)); }')
define(CONDVARBCAST, `{ pthread_cond_broadcast(&($1)); }')
define(PAUSEDEC, `struct { pthread_mutex_t lock; pthread_cond_t changed; int is_set; } $1;')
define(PAUSEINIT, `{ pthread_mutex_init(&($1).lock, 0); pthread_cond_init(&($1).changed, 0); ($1).is_set = 0; }')
define(SETPAUSE, `{ pthread_mutex_lock(&($1).lock); ($1).is_set = 1; pthread_cond_broadcast(&($1).changed); pthread_mutex_unlock(&($1).lock); }')
define(CLEARPAUSE, `{ pthread_mutex_lock(&($1).lock); ($1).is_set = 0; pthread_mutex_unlock(&($1).lock); }')
define(WAITPAUSE, `{ pthread_mutex_lock(&($1).lock); while (!($1).is_set) pthread_cond_wait(&($1).changed, &($1).lock); pthread_mutex_unlock(&($1).lock); }')
define(APAUSEDEC, `struct { pthread_mutex_t lock; pthread_cond_t changed; int is_set; } $1[$2];')
define(APAUSEINIT, `{ long pt_event; for (pt_event = 0; pt_event < (long)($2); pt_event++) PAUSEINIT(($1)[pt_event]) }')
define(ASETPAUSE, `SETPAUSE(($1)[$2])')
define(ACLEARPAUSE, `CLEARPAUSE(($1)[$2])')
define(AWAITPAUSE, `WAITPAUSE(($1)[$2])')
define(EVENT, `{;}')
define(PAUSE, `{;}')
define(GSDEC, `struct { pthread_mutex_t lock; pthread_barrier_t all; long next, ended, count; } $1;')
define(GSINIT, `{ pthread_mutex_init(&($1).lock, 0); ($1).next = ($1).ended = ($1).count = 0; }')
define(GETSUB, `{
  pthread_mutex_lock(&($1).lock);
  if (!($1).count) pthread_barrier_init(&($1).all, 0, ($1).count = ($4));
  ($2) = ($1).next <= ($3) ? ($1).next++ : -1;
  pthread_mutex_unlock(&($1).lock);
  if (($2) == -1) {
    pthread_barrier_wait(&($1).all);
    pthread_mutex_lock(&($1).lock);
    if (++($1).ended == ($4)) ($1).ended = ($1).next = 0;
    pthread_mutex_unlock(&($1).lock);
    pthread_barrier_wait(&($1).all);
  }
}')
define(NU_GSDEC, `GSDEC($1)')
define(NU_GSINIT, `GSINIT($1)')
define(NU_GETSUB, `GETSUB($1, $2, $3, $4)')
define(CLOCK, `{
  struct timeval pt_time;
  gettimeofday(&pt_time, 0);
  ($1) = (unsigned long)(pt_time.tv_sec * 1000000 + pt_time.tv_usec);
}')
define(AUG_DELAY, `{ sleep($1); }')
define(GET_HOME, `{ ($1) = 0; }')
define(GET_PID, `{ ($1) = getpid(); }')
define(SET_HOME, `{;}')
define(AUG_ON, `')
define(AUG_OFF, `')
define(ADEC, `unsigned long $1;')
define(AINIT, `{;}')
define(MENTER, `{;}')
define(MEXIT, `{;}')
define(MONINIT, `{;}')
define(DELAY, `{;}')
define(CONTINUE, `{;}')
define(ST_LOG, `{;}')
define(TRACE_ON, `')
define(TRACE_OFF, `')
define(REF_TRACE_ON, `')
define(REF_TRACE_OFF, `')
define(DYN_TRACE_ON, `;')
define(DYN_TRACE_OFF, `;')
define(DYN_REF_TRACE_ON, `;')
define(DYN_REF_TRACE_OFF, `;')
define(DYN_SIM_ON, `;')
define(DYN_SIM_OFF, `;')
define(DYN_SCHED_ON, `;')
define(DYN_SCHED_OFF, `;')
define(AUG_SET_LOLIMIT, `;')
define(AUG_SET_HILIMIT, `;')
undefine(`index', `len', `substr', `eval', `format', `incr', `decr', `shift', `translit', `regexp', `patsubst', `syscmd',
  `esyscmd', `sysval', `errprint', `maketemp', `mkstemp', `dumpdef', `traceon', `traceoff', `debugmode', `indir', `builtin')
divert(0)dnl
