#!/bin/bash
# An ordinary job script. It computes Euler's totient of SIZE times 100,000 numbers.
# Usage: job.sh [SIZE]
set -euo pipefail
first=100000000000000
last=$((first + ${1:-1} * 100000))

date '+%T.%N factor' >progress
seq $first $last | factor | gzip >factors.gz

date '+%T.%N compute' >>progress
zcat factors.gz | python3 "$(dirname "$0")/totients.py" >totients

date '+%T.%N compress' >>progress
sort -n totients | xz >totients.xz

date '+%T.%N done' >>progress
cksum totients.xz
