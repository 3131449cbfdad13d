// C++ features on shared memory: virtual functions, containers, exceptions and std::cout. Objects
// allocated with `new`, even before `main`, are shared by all workers and survive their failure.
#include <plurix.h>

#include <iostream>
#include <map>
#include <memory>
#include <stdexcept>
#include <string>
#include <vector>

struct Shape {
  virtual ~Shape() = default;
  virtual long area() const = 0;
};

struct Square : Shape {
  long side;
  explicit Square(long side) : side(side) {}
  long area() const override { return side * side; }
};

struct Strip : Shape {
  long length;
  explicit Strip(long length) : length(length) {}
  long area() const override { return 3 * length; }
};

static const long WORKERS = 3, SHAPES = 3000, ROUNDS = 1500;
static const std::vector<std::string> names = {"the first one, by a name that is long", "the second", "the third"};
static std::vector<std::unique_ptr<Shape>> shapes;
static std::map<std::string, long> totals;
static plurix_barrier_t all;
static plurix_lock_t lock;

static void work(void *number) {
  const long own = reinterpret_cast<long>(number);
  for (long round = 0; round < ROUNDS; round++) {
    long sum = 0;
    for (long at = own; at < SHAPES; at += WORKERS) sum += shapes[at]->area();
    plurix_lock(&lock);
    totals[names[own]] += sum;
    plurix_unlock(&lock);
    plurix_barrier(&all, 0);
  }
  try {
    if (own == 1) throw std::runtime_error("thrown by " + names[own]);
  } catch (const std::exception &error) {
    std::cout << error.what() << std::endl;
  }
}

int main() {
  for (long at = 0; at < SHAPES; at++) {
    if (at % 2 == 0) shapes.push_back(std::make_unique<Square>(at));
    else shapes.push_back(std::make_unique<Strip>(at));
  }
  plurix_barrier_begin(&all, WORKERS);
  for (long worker = 1; worker < WORKERS; worker++) plurix_create(work, reinterpret_cast<void *>(worker));
  work(nullptr);
  plurix_wait_for_all();
  for (const auto &[name, total] : totals) std::cout << name << ": " << total / ROUNDS << "\n";
}
