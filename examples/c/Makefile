# Builds heat.c twice: heat for Plurix, and heat-threads for pthreads.
# PREFIX is the directory that was passed to `cargo xtask install-c --prefix`.
PREFIX ?= ../../target/c

all: heat heat-threads

heat: heat.c $(PREFIX)/lib/libplurix.a
	$(CC) -O2 -DPLURIX -o $@ heat.c @$(PREFIX)/lib/plurix.flags

heat-threads: heat.c
	$(CC) -O2 -o $@ heat.c -pthread

clean:
	rm -f heat heat-threads

.PHONY: all clean
