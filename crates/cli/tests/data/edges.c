/* Threads exchange the boundaries of their chunks of an array, and accumulate a sum under a
 * lock. After `--threads N`, an argument is a command to run after a `fork` in the third
 * iteration. */
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

#define PAGES 64
#define PAGE_DOUBLES 512

struct shared {
  pthread_barrier_t step;
  pthread_mutex_t lock;
  double sum;
  double now[PAGES * PAGE_DOUBLES], then[PAGES * PAGE_DOUBLES];
} *all;
int threads = 4;
const char *command;

void *work(void *number) {
  long me = (long)number, first = me * PAGES / threads, end = (me + 1) * PAGES / threads;
  double mine = 0;
  for (int step = 0; step < 6; step++) {
    double *from = step % 2 ? all->then : all->now, *to = step % 2 ? all->now : all->then;
    for (long page = first; page < end; page++)
      for (int at = 0; at < PAGE_DOUBLES; at++)
        to[page * PAGE_DOUBLES + at] = from[(page + 1) % PAGES * PAGE_DOUBLES + at] + page;
    if (command && me == 0 && step == 2 && fork() == 0) _exit(system(command));
    pthread_barrier_wait(&all->step);
  }
  for (long page = first; page < end; page++) mine += all->now[page * PAGE_DOUBLES];
  pthread_mutex_lock(&all->lock);
  all->sum += mine;
  pthread_mutex_unlock(&all->lock);
  return number;
}

int main(int count, char **words) {
  if (count > 2) threads = atoi(words[2]);
  if (count > 3) command = words[3];
  all = calloc(1, sizeof *all);
  pthread_barrier_init(&all->step, NULL, threads);
  pthread_mutex_init(&all->lock, NULL);
  pthread_t others[64];
  long numbers = 0;
  for (long number = 0; number < threads; number++) pthread_create(&others[number], NULL, work, (void *)number);
  for (int number = 0; number < threads; number++) {
    void *returned;
    pthread_join(others[number], &returned);
    numbers += (long)returned;
  }
  printf("%.0f, %ld\n", all->sum, numbers);
}
