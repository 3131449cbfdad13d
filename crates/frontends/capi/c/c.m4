divert(-1)
dnl PARMACS macros for Plurix. Usage: m4 c.m4 program.C > program.c
dnl
dnl Workers are processes that share the program's global variables and allocations. Each macro
dnl declares the functions that it calls, so it works before any #include, in both C and C++.

define(PLURIX_CALL, `{ extern void $1($2) __asm__("$1"); $1($3); }')

define(MAIN_ENV, `
#include <assert.h>
#include <malloc.h>
#include <stdlib.h>
#include <sys/time.h>
#include <unistd.h>
')
define(EXTERN_ENV, `
#include <assert.h>
#include <malloc.h>
#include <stdlib.h>
#include <sys/time.h>
#include <unistd.h>
')
define(ENV, `')
define(MAIN_INITENV, `{;}')
define(MAIN_END, `{ exit(0); }')
define(PROBEND, `{;}')
define(THREAD_INIT_FREE, `{;}')

dnl Workers. CREATE(f) starts one worker. CREATE(f, n) starts n - 1 workers and then calls f.
dnl CREATE(f, pointer) starts one worker that runs f(pointer). __builtin_classify_type returns 5 for
dnl pointers. The direct call uses a volatile function pointer, so that f may have any signature.
define(CREATE, `ifelse(`$2', `', `PLURIX_CALL(plurix_begin, `void *, void *', `(void *)($1), (void *)0')', `{
  if (__builtin_classify_type($2) == 5) PLURIX_CALL(plurix_begin, `void *, void *', `(void *)($1), (void *)(long)($2)')
  else {
    long plurix_left_ = (long)($2);
    while (--plurix_left_ > 0) PLURIX_CALL(plurix_begin, `void *, void *', `(void *)($1), (void *)0')
    void (*volatile plurix_self_)() = (void (*)())($1);
    plurix_self_();
  }
}')')
define(WAIT_FOR_END, `PLURIX_CALL(plurix_wait_for_all, `void', `')')
define(NEWPROC, `')

dnl Memory.
define(G_MALLOC, `(__extension__ ({ extern void *plurix_alloc(unsigned long) __asm__("plurix_alloc"); plurix_alloc($1); }))')
define(G_MALLOC_F, `G_MALLOC($1)')
define(G_FREE, `PLURIX_CALL(plurix_free, `void *', `(void *)($1)')')
define(NU_MALLOC, `G_MALLOC($1)')
define(NU_MALLOC_F, `G_MALLOC($1)')
define(NU_FREE, `G_FREE($1)')
define(SH_MALLOC, `G_MALLOC($1)')

dnl Barriers.
define(BARDEC, `unsigned long $1[4];')
define(BARINIT, `PLURIX_CALL(plurix_barrier_begin, `void *, unsigned long', `(void *)&($1), (unsigned long)(ifelse(`$2', `', `0', `$2'))')')
define(BARRIER, `PLURIX_CALL(plurix_barrier, `void *, unsigned long', `(void *)&($1), (unsigned long)(ifelse(`$2', `', `0', `$2'))')')
define(BAREXCLUDE, `{;}')
define(BARINCLUDE, `{;}')

dnl Locks.
define(LOCKDEC, `unsigned long $1;')
define(LOCKINIT, `{ *(unsigned long *)&($1) = 0; }')
define(LOCK, `PLURIX_CALL(plurix_lock, `void *', `(void *)&($1)')')
define(UNLOCK, `PLURIX_CALL(plurix_unlock, `void *', `(void *)&($1)')')
define(NLOCKDEC, `unsigned long $1;')
define(NLOCKINIT, `LOCKINIT($1)')
define(NLOCK, `LOCK($1)')
define(NUNLOCK, `UNLOCK($1)')
define(ALOCKDEC, `unsigned long $1[$2];')
define(ALOCKINIT, `{ long plurix_lock_; for (plurix_lock_ = 0; plurix_lock_ < (long)($2); plurix_lock_++) ($1)[plurix_lock_] = 0; }')
define(ALOCK, `PLURIX_CALL(plurix_lock, `void *', `(void *)&(($1)[$2])')')
define(AULOCK, `PLURIX_CALL(plurix_unlock, `void *', `(void *)&(($1)[$2])')')
define(AUNLOCK, `AULOCK($1, $2)')

dnl Condition variables.
define(CONDVARDEC, `unsigned long $1[2];')
define(CONDVARINIT, `PLURIX_CALL(plurix_condition_begin, `void *', `(void *)&($1)')')
define(CONDVARWAIT, `PLURIX_CALL(plurix_condition_wait, `void *, void *', `(void *)&($1), (void *)&($2)')')
define(CONDVARSIGNAL, `PLURIX_CALL(plurix_condition_signal, `void *', `(void *)&($1)')')
define(CONDVARBCAST, `PLURIX_CALL(plurix_condition_broadcast, `void *', `(void *)&($1)')')

dnl Events.
define(PAUSEDEC, `unsigned long $1[3];')
define(PAUSEINIT, `PLURIX_CALL(plurix_event_begin, `void *', `(void *)&($1)')')
define(SETPAUSE, `PLURIX_CALL(plurix_event_set, `void *, unsigned long', `(void *)&($1), 1ul')')
define(CLEARPAUSE, `PLURIX_CALL(plurix_event_set, `void *, unsigned long', `(void *)&($1), 0ul')')
define(WAITPAUSE, `PLURIX_CALL(plurix_event_wait, `void *', `(void *)&($1)')')
define(EVENT, `{;}')
define(PAUSE, `{;}')
define(APAUSEDEC, `unsigned long $1[$2][3];')
define(APAUSEINIT, `{
  long plurix_event_;
  for (plurix_event_ = 0; plurix_event_ < (long)($2); plurix_event_++) PAUSEINIT(($1)[plurix_event_])
}')
define(ASETPAUSE, `SETPAUSE(($1)[$2])')
define(ACLEARPAUSE, `CLEARPAUSE(($1)[$2])')
define(AWAITPAUSE, `WAITPAUSE(($1)[$2])')

dnl Self-scheduled loops. GETSUB(gs, i, max, n) assigns each index from 0 to max to one worker, and
dnl then assigns -1 to all n workers.
define(GSDEC, `unsigned long $1[6];')
define(GSINIT, `{ ($1)[0] = ($1)[1] = 0; PLURIX_CALL(plurix_barrier_begin, `void *, unsigned long', `(void *)&($1)[2], 0ul') }')
define(GETSUB, `{
  extern long plurix_subscript(void *, long, unsigned long) __asm__("plurix_subscript");
  ($2) = plurix_subscript((void *)&($1), (long)($3), (unsigned long)(ifelse(`$4', `', `1', `$4')));
}')
define(NU_GSDEC, `GSDEC($1)')
define(NU_GSINIT, `GSINIT($1)')
define(NU_GETSUB, `GETSUB($1, $2, $3, $4)')

dnl Time, in microseconds.
define(CLOCK, `{
  struct timeval plurix_time_;
  gettimeofday(&plurix_time_, 0);
  ($1) = (unsigned long)(plurix_time_.tv_sec * 1000000 + plurix_time_.tv_usec);
}')
define(AUG_DELAY, `{ sleep($1); }')

dnl Worker placement, which Plurix ignores.
define(GET_HOME, `{ ($1) = 0; }')
define(GET_PID, `{ ($1) = getpid(); }')
define(SET_HOME, `{;}')

dnl Monitors and simulator controls, which have no effect.
define(ADEC, `unsigned long $1;')
define(AINIT, `{;}')
define(MENTER, `{;}')
define(MEXIT, `{;}')
define(MONINIT, `{;}')
define(DELAY, `{;}')
define(CONTINUE, `{;}')
define(ST_LOG, `{;}')
define(AUG_ON, `')
define(AUG_OFF, `')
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

dnl Remove the m4 builtins whose names could collide with identifiers in the program.
undefine(`index', `len', `substr', `eval', `format', `incr', `decr', `shift', `translit', `regexp', `patsubst', `syscmd',
  `esyscmd', `sysval', `errprint', `maketemp', `mkstemp', `dumpdef', `traceon', `traceoff', `debugmode', `indir', `builtin')
divert(0)dnl
