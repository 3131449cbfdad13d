// Goroutines change memory and files, while another never yields, so that the runtime has to
// preempt it with a signal for each garbage collection. The hold points are those of `steps.h`.
package main

import (
	"fmt"
	"os"
	"runtime"
	"strings"
	"syscall"
	"time"
)

const steps, workers = 200, 4

var (
	control = os.Getenv("STEPS_CONTROL")
	blocker [2]int
)

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func exists(name string) bool {
	_, err := os.Stat(control + "/" + name)
	return err == nil
}

func hold(point string) {
	fmt.Fprintln(os.Stderr, "point", point)
	for !exists(point) {
		time.Sleep(10 * time.Millisecond)
	}
}

func beginStep(step int) {
	switch {
	case control == "":
	case step == 1 && exists("started"):
		panic("the program has started over")
	case step == 60:
		hold("1")
		check(syscall.Pipe2(blocker[:], syscall.O_DIRECT))
	case step == 140:
		hold("2")
		check(syscall.Close(blocker[0]))
		check(syscall.Close(blocker[1]))
	}
}

// Appends to one file and replaces another in each step. Sends a hash of all that it has read.
func work(name string, requests <-chan int, hashes chan<- uint64) {
	log, err := os.OpenFile(name+".log", os.O_WRONLY|os.O_CREATE|os.O_EXCL|os.O_APPEND, 0o644)
	check(err)
	check(os.WriteFile(name, nil, 0o644))
	var hash uint64
	for step := range requests {
		state, err := os.ReadFile(name)
		check(err)
		for _, value := range state {
			hash = hash*31 + uint64(value)
		}
		check(os.WriteFile(name+".new", append(state, byte(step)), 0o644))
		check(os.Rename(name+".new", name))
		_, err = fmt.Fprintln(log, step, hash)
		check(err)
		hashes <- hash
	}
}

func main() {
	maps, err := os.ReadFile("/proc/self/maps")
	check(err)
	if strings.Contains(string(maps), "libc.so") {
		panic("the program maps a C library")
	}
	go func() {
		for {
		}
	}()
	var requests [workers]chan int
	hashes := make(chan uint64)
	for i := range requests {
		requests[i] = make(chan int)
		go work(fmt.Sprint("worker", i), requests[i], hashes)
	}
	var sum uint64
	for step := 0; step < steps; step++ {
		beginStep(step)
		for _, worker := range requests {
			worker <- step
		}
		for range requests {
			sum += <-hashes
		}
		if step%20 == 0 {
			runtime.GC()
		}
		fmt.Println("step", step, sum)
	}
}
