/* Dynamic and guided loops.
 *
 * Each thread starts with a contiguous share of the units, and then steals the upper half of
 * another share (Subramaniam and Eager, "Affinity scheduling of unbalanced workloads", SC 1994).
 * A share is one word: the loop's number, its next unit, and its end. A monotonic loop must not go
 * backwards, so it uses a shared counter instead.
 */

enum {
    /* Maximum number of units into which a loop is divided. */
    UNITS_MAX = (1 << 24) - 1,
    /* Number of units per thread in a guided loop. */
    GUIDED_UNITS = 64,
};

struct schedule {
    uint64_t chunk;
    bool is_guided, is_monotonic;
};

/* Divides a loop into units of one chunk, or of a multiple if there would be too many. */
static struct loop divide(bool is_up, bool is_empty, uint64_t start, uint64_t end,
                          uint64_t increment, struct schedule schedule) {
    if (is_empty) return (struct loop){0};
    uint64_t last = ((is_up ? end - start : start - end) - 1) / (is_up ? increment : -increment);
    uint64_t units_max = schedule.is_guided ? GUIDED_UNITS * (TEAM->size | 1) : UNITS_MAX;
    uint64_t chunk = schedule.chunk ? schedule.chunk : 1;
    chunk *= last / chunk / units_max + 1;
    return (struct loop){start, end, chunk * increment, last / chunk + 1, schedule.is_monotonic};
}

static uint64_t share(uint64_t next, uint64_t end) { return self.loops << 48 | next << 24 | end; }

/* Returns whether this library schedules the calling thread's innermost loop. */
static bool is_replaced_loop(void) { return is_replaced() && !self.task.is_in_runtime_loop; }

static void begin_loop(struct loop loop) {
    struct task *task = &self.task;
    task->loop = loop;
    task->is_in_runtime_loop = false;
    task->stage = loop.units ? FIRST_UNIT : NO_UNITS;
    if (!loop.units) return;
    if (loop.is_monotonic) {
        task->first_unit = self.units;
        self.units += loop.units;
    } else {
        uint64_t first = loop.units * task->id / task->size;
        uint64_t end = loop.units * (task->id + 1) / task->size;
        /* The code for `lastprivate` requires that no unit follows the last one. */
        task->last_unit = task->id + 1 == task->size ? --end : UINT64_MAX;
        task->first_unit = first;
        if (first == end) task->stage = OWN_UNITS;
        self.loops++;
        shares[task->id].value = share(first + (first < end), end);
    }
}

/* Takes the next unit of a thread's share if that is the caller, and otherwise the upper half. */
static bool take(unsigned owner, uint64_t *unit) {
    for (uint64_t old = shares[owner].value;;) {
        uint64_t next = old >> 24 & UNITS_MAX, end = old & UNITS_MAX;
        /* The share belongs to another loop, or is empty. */
        if (old != share(next, end) || next == end) return false;
        bool is_own = owner == self.task.id;
        *unit = is_own ? next : (next + end) / 2;
        uint64_t rest = is_own ? share(next + 1, end) : share(next, *unit);
        if (!atomic_compare_exchange_weak(&shares[owner].value, &old, rest)) continue;
        if (!is_own) shares[self.task.id].value = share(*unit + 1, end);
        return true;
    }
}

static bool next_unit(uint64_t *unit) {
    struct task *task = &self.task;
    if (task->stage == NO_UNITS) return false;
    if (task->loop.is_monotonic) {
        uint64_t next = counter.value;
        while (next < self.units && !atomic_compare_exchange_weak(&counter.value, &next, next + 1))
            continue;
        *unit = next - task->first_unit;
        return next < self.units;
    }
    *unit = task->first_unit;
    if (task->stage == FIRST_UNIT) return task->stage = OWN_UNITS, true;
    /* Try the thread's own share, and then steal from those at distances 1, 2, 4 and so on. */
    for (unsigned distance = 0; distance < task->size; distance = distance ? 2 * distance : 1)
        if (take((task->id + distance) % task->size, unit)) return true;
    task->stage = NO_UNITS;
    return (*unit = task->last_unit) != UINT64_MAX;
}

static bool next_range(uint64_t *start, uint64_t *end) {
    struct loop *loop = &self.task.loop;
    uint64_t unit;
    if (!next_unit(&unit)) return false;
    *start = loop->start + unit * loop->step;
    *end = unit + 1 == loop->units ? loop->end : *start + loop->step;
    return true;
}

static struct loop sections(unsigned count) { return (struct loop){.units = count}; }
