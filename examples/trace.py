"""Prints the bytes that each worker read and wrote per phase, from a `plurix trace record` file.

Usage: python3 examples/trace.py TRACE
"""

import json
import sys
import zlib

# Event kinds and their operand counts. docs/file-format.md describes the operands.
READ, WRITE, RACE, BARRIER, END_PHASE, LOCK, UNLOCK, SET_FLAG, WAIT_FLAG, ADD, WORK = range(11)
REGION, PREFETCH, PREFAULT, CHANGED, OVERWRITE = range(11, 16)
OPERANDS = {
    READ: 2, WRITE: 2, RACE: 1, BARRIER: 0, END_PHASE: 0, LOCK: 1, UNLOCK: 1,
    SET_FLAG: 2, WAIT_FLAG: 2, ADD: 2, WORK: 1, REGION: 3, PREFETCH: 2, PREFAULT: 0, CHANGED: 3,
    OVERWRITE: 0,
}


def events(body):
    """Yields a worker's events as (kind, operands). READ, WRITE and RACE start with an address."""
    stream = iter(zlib.decompress(body))

    def varint():
        value, shift = 0, 0
        while True:
            byte = next(stream)
            value |= (byte & 0x7F) << shift
            shift += 7
            if byte < 0x80:
                return value

    end = 0
    for kind in stream:
        operands = [varint() for _ in range(OPERANDS[kind])]
        if kind in (READ, WRITE, RACE):
            # The address is a zigzag-encoded offset from the end of the previous access.
            delta = operands[0]
            operands[0] = end + (delta >> 1 if delta % 2 == 0 else -(delta >> 1) - 1)
            end = operands[0] + (operands[1] if kind != RACE else 0)
        yield kind, operands


def main(path):
    with open(path, "rb") as trace:
        head = json.loads(trace.readline())
        for worker, part in enumerate(head["workers"]):
            phase, read, written = 0, 0, 0
            for kind, operands in events(trace.read(part["length"])):
                if kind == READ:
                    read += operands[1]
                elif kind == WRITE:
                    written += operands[1]
                elif kind == END_PHASE:
                    print(f"worker {worker}, phase {phase}: {read} bytes read, {written} written")
                    phase, read, written = phase + 1, 0, 0


if __name__ == "__main__":
    main(sys.argv[1])
