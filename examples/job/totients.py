"""Reads the output of factor(1), and prints the totient of each number, using a worker pool."""

import math
import multiprocessing
import sys
from fractions import Fraction


def totient(line):
    number, primes = line.split(":")
    return int(int(number) * math.prod(1 - Fraction(1, int(it)) for it in set(primes.split())))


if __name__ == "__main__":
    with multiprocessing.Pool(2) as pool:
        print("\n".join(map(str, pool.imap(totient, sys.stdin, chunksize=1000))))
