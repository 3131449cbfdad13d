/* Handlers of signals. Those that end programs, or come from a terminal, never come here: stations end processes by force,
 * and report crashes. A handler that runs in the middle of the program could store to memory which another process has at
 * that moment. The linker finds these before those of the C library. */

#include <signal.h>
#include <stdlib.h>
#include <string.h>

void plurix_refuse(const char *why);

static int interrupts(int number) {
  switch (number) {
  case SIGALRM:
  case SIGVTALRM:
  case SIGPROF:
  case SIGUSR1:
  case SIGUSR2:
  case SIGIO:
    return 1;
  default:
    return 0;
  }
}

static void check(int number) {
  if (interrupts(number))
    plurix_refuse("handles signals in the middle of its work, where a handler could store to memory that another process "
                  "has just then; let the program look at the time itself, or use SIG_IGN");
}

void (*signal(int number, void (*handler)(int)))(int) {
  if (handler != SIG_DFL && handler != SIG_IGN)
    check(number);
  return SIG_DFL;
}

int sigaction(int number, const struct sigaction *new, struct sigaction *old) {
  if (old)
    memset(old, 0, sizeof *old);
  if (new && new->sa_handler != SIG_DFL && new->sa_handler != SIG_IGN)
    check(number);
  return 0;
}
