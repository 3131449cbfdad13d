/* Touches a few pages of a System V segment that exceeds the host's memory, and of a large deleted
 * file that stays open. */
#include "steps.h"
#include <sys/mman.h>
#include <sys/shm.h>
#include <sys/sysinfo.h>

#define GIB (1UL << 30)

int main(void) {
    struct sysinfo host;
    CHECK(sysinfo(&host) == 0);
    size_t segment_bytes = (host.totalram + host.totalswap) * host.mem_unit + GIB;
    int id = shmget(IPC_PRIVATE, segment_bytes, 0600 | SHM_NORESERVE);
    char *segment = shmat(id, NULL, 0);
    CHECK(segment != (void *)-1 && shmctl(id, IPC_RMID, NULL) == 0);

    size_t file_bytes = 5 * GIB;
    int file = open("deleted", O_RDWR | O_CREAT, 0600);
    CHECK(unlink("deleted") == 0 && ftruncate(file, file_bytes) == 0);
    char *mapped = mmap(NULL, file_bytes, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    CHECK(mapped != MAP_FAILED);

    segment[segment_bytes - 1] = 1, mapped[file_bytes - 1] = 2;
    begin_step(1);
    hold(getenv("STEPS_CONTROL"), 1);
    CHECK(segment[0] == 0 && segment[segment_bytes - 1] == 1);
    CHECK(mapped[0] == 0 && mapped[file_bytes - 1] == 2);
    puts("intact");
}
