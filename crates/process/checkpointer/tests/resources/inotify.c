/* Watches retain their ids and follow their files. A restore causes no events. */
#include "resource.h"
#include <sys/inotify.h>

static int instance, deleted;

static void expect(int id, int mask) {
    struct inotify_event events[8];
    CHECK(read(instance, events, sizeof events) == sizeof *events + events->len);
    CHECK(events->wd == id && events->mask == mask);
}

static void create(void) {
    instance = inotify_init1(IN_NONBLOCK), deleted = creat("deleted", 0600);
    CHECK(mkdir("directory", 0700) == 0 && close(creat("old", 0600)) == 0);
    CHECK(creat("directory/file", 0600) >= 0);
    CHECK(inotify_rm_watch(instance, inotify_add_watch(instance, ".", IN_CREATE)) == 0);
    expect_refusal("unread inotify events");
    expect(1, IN_IGNORED);
    CHECK(inotify_add_watch(instance, "directory", IN_ATTRIB | IN_CLOSE_WRITE) == 2);
    CHECK(inotify_add_watch(instance, "old", IN_ATTRIB) == 3 && rename("old", "new") == 0);
    CHECK(inotify_add_watch(instance, "deleted", IN_MODIFY | IN_CLOSE_WRITE) == 4);
    CHECK(unlink("deleted") == 0);
}

static void verify(void) {
    CHECK(read(instance, (char[99]){0}, 99) == -1 && errno == EAGAIN);
    chmod("directory/file", 0600), expect(2, IN_ATTRIB);
    chmod("new", 0600), expect(3, IN_ATTRIB);
    CHECK(write(deleted, "x", 1) == 1), expect(4, IN_MODIFY);
}
