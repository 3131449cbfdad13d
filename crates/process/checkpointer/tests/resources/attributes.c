/* The attributes of mappings. Those that the kernel or the CPU lacks must remain absent. */
#include "resource.h"
#include <linux/mempolicy.h>

enum { GUARD_INSTALL = 102, MSEAL = 462, COUNT = 14, LARGE = 2048 };
static const int advice[] = {MADV_HUGEPAGE, MADV_NOHUGEPAGE, MADV_DONTFORK, MADV_WIPEONFORK,
                             MADV_DONTDUMP, MADV_SEQUENTIAL, MADV_MERGEABLE};
static char *areas[COUNT], before[COUNT][200];

static void describe(char *area, char *text) {
    int policy = 0, is_inside = 0;
    syscall(SYS_get_mempolicy, &policy, NULL, 0, area, MPOL_F_ADDR);
    int is_guard = access(area + PAGE, F_OK) != 0 && errno == EFAULT;
    sprintf(text, "%d %d %d", *area, policy, is_guard);
    FILE *file = fopen("/proc/self/smaps", "r");
    for (char line[999], *start, *end; fgets(line, sizeof line, file);) {
        if (sscanf(line, "%p-%p", &start, &end) == 2) is_inside = start <= area && area < end;
        if (!is_inside || (strncmp(line, "VmFlags", 7) && strncmp(line, "Protection", 10))) continue;
        /* Write tracking sets two flags of its own. */
        for (char *word = strtok(line, " \n"); word; word = strtok(NULL, " \n"))
            if (!strstr("uw sd", word)) strcat(text, word);
    }
    fclose(file);
}

static void create(void) {
    unsigned long node = 1;
    for (int i = 0; i < COUNT - 1; i++) {
        size_t pages = i == 0 ? LARGE : 2;
        areas[i] = map(pages, RW, MAP_PRIVATE | (i % 2 ? MAP_NORESERVE : 0), -1, 0);
        memset(areas[i], i + 1, pages * PAGE);
        if (i < 7) madvise(areas[i], pages * PAGE, advice[i]);
    }
    mlock(areas[7], PAGE);
    mlock2(areas[8], PAGE, MLOCK_ONFAULT);
    madvise(areas[9] + PAGE, PAGE, GUARD_INSTALL);
    syscall(MSEAL, areas[10], PAGE, 0);
    syscall(SYS_mbind, areas[11], PAGE, MPOL_INTERLEAVE, &node, 64, 0);
    int unused = pkey_alloc(0, 0);
    pkey_mprotect(areas[12], PAGE, RW, pkey_alloc(0, 0));
    pkey_free(unused);
    mlockall(MCL_FUTURE);
    areas[COUNT - 1] = map(2, RW, MAP_PRIVATE, -1, 0);
    for (int i = 0; i < COUNT; i++) describe(areas[i], before[i]);
}

static void verify(void) {
    areas[COUNT - 1] = map(2, RW, MAP_PRIVATE, -1, 0);
    for (int i = 0; i < COUNT; i++) {
        char now[200];
        describe(areas[i], now);
        if (strcmp(now, before[i])) fprintf(stderr, "%s instead of %s\n", now, before[i]), exit(3);
    }
    for (int i = 0; i < LARGE; i++) CHECK(areas[0][i * PAGE] == 1);
}
