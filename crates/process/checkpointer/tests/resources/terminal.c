/* The names, modes, sizes and queues of pseudo-terminals, and terminals with one side closed. */
#include "resource.h"
#include <poll.h>
#include <sys/ioctl.h>
#include <termios.h>

static struct pair { int master, slave; } cooked, raw, no_master, no_slave;
static struct termios modes;
static char *name;

static struct pair make(void) {
    int master = posix_openpt(O_RDWR);
    CHECK(unlockpt(master) == 0);
    return (struct pair){master, open(ptsname(master), O_RDWR | O_NOCTTY)};
}

static void put(int file, const char *text) { CHECK(write(file, text, strlen(text)) > 0); }

static void expect_line(const char *text) {
    char line[20] = "";
    CHECK(read(cooked.slave, line, 19) >= 0 && strcmp(line, text) == 0);
}

static void expect(int file, const char *text) {
    for (char byte; *text; text++) CHECK(read(file, &byte, 1) == 1 && byte == *text);
}

static void fill(void) {
    put(cooked.slave, "out\n"), put(cooked.master, "one\n\4two\4part");
    put(raw.master, "\3\r\23"), put(raw.slave, "\n");
    checkpoint();
}

static void create(void) {
    no_master = make(), cooked = make(), raw = make(), no_slave = make();
    name = strdup(ptsname(cooked.master));
    put(no_slave.slave, "zz"), close(no_slave.slave), close(no_master.master);
    tcgetattr(raw.slave, &modes), cfmakeraw(&modes), modes.c_cc[VMIN] = 9;
    CHECK(tcsetattr(raw.slave, TCSANOW, &modes) == 0);
    CHECK(ioctl(raw.master, TIOCSWINSZ, &(struct winsize){24, 80}) == 0);
    tcflow(raw.slave, TCOOFF), expect_refusal("stopped or full"), tcflow(raw.slave, TCOON);
    fill();
}

static void verify(void) {
    static struct termios now;
    struct winsize size;
    CHECK(!strcmp(ttyname(cooked.slave), name) && !strcmp(ptsname(cooked.master), name));
    CHECK(tcgetattr(raw.slave, &now) == 0 && memcmp(&now, &modes, sizeof now) == 0);
    CHECK(ioctl(raw.slave, TIOCGWINSZ, &size) == 0 && size.ws_col == 80);
    expect_line("one\n"), expect_line(""), expect_line("two");
    put(cooked.master, "\177k\n"), expect_line("park\n");
    expect(cooked.master, "out\r\none\r\ntwopart\b \bk\r\n");
    expect(raw.slave, "\3\r\23"), expect(raw.master, "\n"), expect(no_slave.master, "z");
    CHECK(poll(&(struct pollfd){no_slave.master}, 1, 0) == 1);
    CHECK(poll(&(struct pollfd){cooked.master, POLLIN}, 1, 0) == 0);
    CHECK(write(no_master.slave, "x", 1) == -1 && errno == EIO);
    CHECK(make().slave >= 0);
    fill();
}
