/* A light job that accumulates output files until the file "../1" exists. It then checks that its
 * files and its memory agree, and that it has never started over. */
#include "steps.h"

enum { PAGES = 4096, WORDS = 512 };
static long memory[PAGES][WORDS];

int main(void) {
    CHECK(access("../started", F_OK) != 0);
    char name[32];
    int log = open("log", O_WRONLY | O_CREAT | O_APPEND, 0644);
    long count = 0, value;
    for (long page = 0; page < PAGES; page++) memory[page][1] = page;
    for (; access("../1", F_OK) != 0; count++, usleep(15000)) {
        snprintf(name, sizeof name, "%ld", count);
        int file = open(name, O_WRONLY | O_CREAT | O_EXCL, 0644);
        CHECK(write(file, &count, sizeof count) == sizeof count && close(file) == 0);
        CHECK(write(log, &count, sizeof count) == sizeof count);
        memory[count * 37 % PAGES][0]++;
    }

    CHECK(lseek(log, 0, SEEK_END) == count * (long)sizeof count);
    for (long index = 0; index < count; index++) {
        snprintf(name, sizeof name, "%ld", index);
        int file = open(name, O_RDONLY);
        CHECK(read(file, &value, sizeof value) == sizeof value && value == index);
        close(file);
        memory[index * 37 % PAGES][0]--;
    }
    for (long page = 0; page < PAGES; page++) CHECK(memory[page][0] == 0 && memory[page][1] == page);
    puts("intact");
}
