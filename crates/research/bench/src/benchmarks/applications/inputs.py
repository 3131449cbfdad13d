"""Prints synthetic input of the KIND and the size COUNT, which is the same in each run."""

import random
import sys

random.seed(1)
# Each letter occurs about as often as its amino acid does in Swiss-Prot.
AMINO_ACIDS = b"AAAAACDDDDEEEEFFGGGGGHIIIIKKKKLLLLLLMMNNNPPPQQRRRRSSSSTTTVVVVWYY"
BASES = b"ACGT"
TABLES = {it: (it * 256)[:256] for it in (AMINO_ACIDS, BASES)}
write = sys.stdout.buffer.write


def sequence(letters, length):
    return random.randbytes(length).translate(TABLES[letters])


def protein():
    return sequence(AMINO_ACIDS, min(max(int(random.lognormvariate(5.7, 0.6)), 30), 5000))


def mutate(original, letters, share):
    copy = bytearray(original)
    for _ in range(int(share * len(copy))):
        copy[random.randrange(len(copy))] = random.choice(letters)
    return bytes(copy)


def genome():
    return sequence(BASES, 20_000_000)


def write_fasta(sequences):
    for number, letters in enumerate(sequences):
        write(b">s%d\n" % number)
        write(b"".join(letters[at : at + 60] + b"\n" for at in range(0, len(letters), 60)))


kind, count = sys.argv[1], int(sys.argv[2])
if kind == "proteins":
    write_fasta(protein() for _ in range(count))
elif kind == "queries":
    # These are relatives of the first proteins.
    write_fasta([mutate(it, AMINO_ACIDS, 0.2) for it in [protein() for _ in range(count)]])
elif kind == "alignments":
    for number, member in enumerate([protein() for _ in range(count)]):
        write(b"# STOCKHOLM 1.0\n#=GF ID family%d\n" % number)
        for row in range(10):
            write(b"s%d %s\n" % (row, mutate(member, AMINO_ACIDS, 0.4)))
        write(b"//\n")
elif kind == "family":
    family = [sequence(AMINO_ACIDS, 680)]
    while len(family) < count:
        family.append(mutate(random.choice(family), AMINO_ACIDS, 0.06))
    write_fasta(family)
elif kind == "genome":
    write_fasta([genome()])
elif kind == "reads":
    reference = genome()
    for number in range(count):
        start = random.randrange(len(reference) - 150)
        read = mutate(reference[start : start + 150], BASES, 0.02)
        write(b"@r%d\n%s\n+\n%s\n" % (number, read, b"I" * len(read)))
elif kind == "table":
    for number in range(count):
        write(b"%d %d line\n" % (number * 7919 % 1_000_003, number % 977))
else:
    sys.exit(f"unknown kind of input: {kind}")
