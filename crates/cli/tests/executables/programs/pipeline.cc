// A producer and consumers with the C++ thread library, followed by an OpenMP reduction. Every
// thread allocates, throws, and writes to a file.
#include "steps.h"

#include <condition_variable>
#include <fstream>
#include <future>
#include <iostream>
#include <map>
#include <memory>
#include <mutex>
#include <queue>
#include <shared_mutex>
#include <thread>
#include <vector>

using namespace std::chrono_literals;

static std::mutex mutex;
static std::condition_variable changed;
static std::queue<std::shared_ptr<std::vector<long>>> queue;
static std::shared_mutex results_mutex;
static std::map<long, long> results;
static std::once_flag once;
static thread_local std::string name;

static void consume(int index) {
    std::call_once(once, [] { std::ofstream("once") << "created by a consumer\n"; });
    name = "consumer-" + std::to_string(index);
    for (;;) {
        std::unique_lock lock(mutex);
        while (!changed.wait_for(lock, 5ms, [] { return !queue.empty(); })) {}
        auto item = queue.front();
        if (!item) break;
        queue.pop(), changed.notify_all(), lock.unlock();
        try {
            long sum = 0;
            for (long value : *item) sum = (sum * 7 + value) % 1000003;
            throw sum;
        } catch (long sum) {
            std::unique_lock writer(results_mutex);
            results[item->front()] = sum;
        }
    }
    std::ofstream(name) << name << std::endl;
}

int main() {
    std::vector<std::thread> consumers;
    for (int index = 0; index < 4; index++) consumers.emplace_back(consume, index);
    for (int step = 0; step <= STEPS; step++) {
        begin_step(step);
        auto item = std::make_shared<std::vector<long>>(step % 50 ? 100 : 100000, step);
        std::unique_lock lock(mutex);
        changed.wait(lock, [] { return queue.size() < 8; });
        queue.push(step < STEPS ? item : nullptr), changed.notify_all();
    }
    for (auto &consumer : consumers) consumer.join();
    long total = 0;
#pragma omp parallel for reduction(+ : total)
    for (int step = 0; step < STEPS; step++) {
        std::shared_lock reader(results_mutex);
        total += results.at(step) * step;
    }
    std::cout << std::async(std::launch::async, [=] { return total; }).get() << std::endl;
}
