/* Heat diffusion on a ring, with OpenCL. Each worker keeps its cells on a device, and the callbacks
 * make them part of the team's checkpoints. See docs/guide/how-to/gpu-c.md.
 *
 * Usage: opencl_heat STEPS */
#define CL_TARGET_OPENCL_VERSION 120
#include <CL/cl.h>
#include <plurix.h>
#include <stdio.h>
#include <stdlib.h>

/* The ring has CELLS cells per worker. A device buffer has one more at each end, for the halo. */
enum { CELLS = 1 << 20, BYTES = CELLS * sizeof(float) };
/* The regions: the saved cells, and each worker's first and last cell in even and odd phases. */
enum { SAVED, EDGES_EVEN, EDGES_ODD };

static const char *source =
    "kernel void diffuse(global const float *old, global float *next) {"
    "  size_t i = get_global_id(0) + 1;"
    "  next[i] = 0.5f * old[i] + 0.25f * (old[i - 1] + old[i + 1]);"
    "}";
static uint64_t steps;

typedef struct {
  cl_command_queue queue;
  cl_kernel kernel;
  cl_mem cells, next;
  float host[CELLS];
} device;

static int fail(plurix_worker *worker, int line, cl_int error) {
  char message[64];
  snprintf(message, sizeof message, "OpenCL error %d in line %d", error, line);
  /* This is how drivers usually report that they have reset the device. */
  if (error == CL_OUT_OF_RESOURCES) return plurix_state_lost(worker, message);
  return plurix_fail(worker, message);
}

#define CHECK(call)                                    \
  do {                                                 \
    cl_int result = (call);                            \
    if (result) return fail(worker, __LINE__, result); \
  } while (0)

/* Copies `count` cells between the host and the device, starting at cell `first` of the buffer. */
static cl_int upload(device *d, size_t first, size_t count, const float *from) {
  return clEnqueueWriteBuffer(d->queue, d->cells, CL_TRUE, 4 * first, 4 * count, from, 0, 0, 0);
}

static cl_int download(device *d, size_t first, size_t count, float *to) {
  return clEnqueueReadBuffer(d->queue, d->cells, CL_TRUE, 4 * first, 4 * count, to, 0, 0, 0);
}

static void setup(void *argument, size_t workers, size_t *region_bytes) {
  (void)argument;
  region_bytes[SAVED] = workers * BYTES;
  region_bytes[EDGES_EVEN] = region_bytes[EDGES_ODD] = workers * 2 * sizeof(float);
}

static int restore(plurix_worker *worker, void *argument, void **state) {
  cl_device_id id = argument;
  cl_int error;
  device *d = *state = malloc(sizeof *d);
  if (!d) return plurix_fail(worker, "out of memory");
  cl_context context = clCreateContext(NULL, 1, &id, NULL, NULL, &error);
  CHECK(error);
  cl_program program = clCreateProgramWithSource(context, 1, &source, NULL, &error);
  CHECK(error);
  CHECK(clBuildProgram(program, 1, &id, NULL, NULL, NULL));
  CHECK((d->kernel = clCreateKernel(program, "diffuse", &error), error));
  CHECK((d->queue = clCreateCommandQueue(context, id, 0, &error), error));
  CHECK((d->cells = clCreateBuffer(context, 0, BYTES + 8, NULL, &error), error));
  CHECK((d->next = clCreateBuffer(context, 0, BYTES + 8, NULL, &error), error));
  clReleaseProgram(program);
  clReleaseContext(context);
  if (plurix_read(worker, SAVED, plurix_worker_index(worker) * BYTES, d->host, BYTES)) return 1;
  CHECK(upload(d, 1, CELLS, d->host));
  return 0;
}

static int save(plurix_worker *worker, void *state) {
  device *d = state;
  CHECK(download(d, 1, CELLS, d->host));
  return plurix_write(worker, SAVED, plurix_worker_index(worker) * BYTES, d->host, BYTES);
}

static void release(void *state) {
  device *d = state;
  clReleaseMemObject(d->cells);
  clReleaseMemObject(d->next);
  clReleaseKernel(d->kernel);
  clReleaseCommandQueue(d->queue);
  free(d);
}

static int diffuse(plurix_worker *worker, device *d, size_t edges) {
  size_t index = plurix_worker_index(worker), count = plurix_worker_count(worker), cells = CELLS;
  float left, right;
  if (plurix_read(worker, edges, (index + count - 1) % count * 8 + 4, &left, 4)) return 1;
  if (plurix_read(worker, edges, (index + 1) % count * 8, &right, 4)) return 1;
  CHECK(upload(d, 0, 1, &left));
  CHECK(upload(d, CELLS + 1, 1, &right));
  cl_mem old = d->cells;
  d->cells = d->next;
  d->next = old;
  CHECK(clSetKernelArg(d->kernel, 0, sizeof old, &old));
  CHECK(clSetKernelArg(d->kernel, 1, sizeof old, &d->cells));
  CHECK(clEnqueueNDRangeKernel(d->queue, d->kernel, 1, NULL, &cells, NULL, 0, NULL, NULL));
  return 0;
}

/* Collects the cells in their region, and lets worker 0 print the sum of their squares. */
static int report(plurix_worker *worker, device *d) {
  if (save(worker, d) || plurix_barrier(worker)) return 1;
  if (plurix_worker_index(worker) == 0) {
    double sum = 0;
    for (size_t other = 0; other < plurix_worker_count(worker); other++) {
      if (plurix_read(worker, SAVED, other * BYTES, d->host, BYTES)) return 1;
      for (size_t i = 0; i < CELLS; i++) sum += (double)d->host[i] * d->host[i];
    }
    printf("sum of squares %.17g\n", sum);
  }
  return plurix_finish(worker);
}

static int phase(plurix_worker *worker, void *state, uint64_t number) {
  device *d = state;
  if (number == 0) {
    for (size_t i = 0; i < CELLS; i++) d->host[i] = i / 128 % 2;
    CHECK(upload(d, 1, CELLS, d->host));
  } else if (diffuse(worker, d, EDGES_EVEN + (number - 1) % 2)) {
    return 1;
  }
  if (number == steps) return report(worker, d);
  float edges[2];
  CHECK(download(d, 1, 1, &edges[0]));
  CHECK(download(d, CELLS, 1, &edges[1]));
  return plurix_write(worker, EDGES_EVEN + number % 2, plurix_worker_index(worker) * 8, edges, 8);
}

int main(int argc, char **argv) {
  if (argc != 2) {
    fprintf(stderr, "usage: %s STEPS\n", argv[0]);
    return 2;
  }
  steps = strtoull(argv[1], NULL, 10);
  /* Every process runs this code, and finds the device of its own host. */
  cl_platform_id platform;
  cl_device_id id;
  if (clGetPlatformIDs(1, &platform, NULL) ||
      clGetDeviceIDs(platform, CL_DEVICE_TYPE_DEFAULT, 1, &id, NULL)) {
    fprintf(stderr, "error: no OpenCL driver found; install one, such as pocl-opencl-icd\n");
    return 1;
  }
  plurix_program program = {.argument = id, .setup = setup, .restore = restore,
                            .phase = phase, .save = save, .release = release};
  return plurix_launch(&program) == PLURIX_OK ? 0 : 1;
}
