/* Replacements for the C library's signal and sigaction, which never install a handler.
 *
 * Handlers for termination, terminal and crash signals are ignored, because stations kill workers
 * with SIGKILL and report crashes themselves. Handlers for timers and other asynchronous signals
 * are rejected, because they could store to a page that another process owns. */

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
    plurix_refuse("installs a handler for an asynchronous signal (SIGALRM, SIGVTALRM, SIGPROF, "
                  "SIGUSR1, SIGUSR2 or SIGIO), which is not supported; poll the clock instead, or "
                  "use SIG_IGN");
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
