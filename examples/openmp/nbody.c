/* An ordinary OpenMP program: the n-body problem, by direct summation.
 *
 *     gcc -O2 -fopenmp nbody.c -o nbody && ./nbody [BODIES [STEPS]]
 */
#include <stdio.h>
#include <stdlib.h>

typedef struct {
    double x, y, z;
} Vector;

static Vector random_vector(void) {
    Vector vector;
    vector.x = drand48(), vector.y = drand48(), vector.z = drand48();
    return vector;
}

/* A softened attraction that is inversely proportional to the distance. */
static Vector acceleration(const Vector *positions, int count, Vector at) {
    Vector sum = {0, 0, 0};
    for (int j = 0; j < count; j++) {
        Vector d = {positions[j].x - at.x, positions[j].y - at.y, positions[j].z - at.z};
        double weight = 1 / (count * (d.x * d.x + d.y * d.y + d.z * d.z + 0.01));
        sum.x += weight * d.x, sum.y += weight * d.y, sum.z += weight * d.z;
    }
    return sum;
}

int main(int argc, char **argv) {
    const double dt = 0.001;
    int count = argc > 1 ? atoi(argv[1]) : 8192, steps = argc > 2 ? atoi(argv[2]) : 100;
    Vector *positions = calloc(count, sizeof(Vector)), *velocities = calloc(count, sizeof(Vector));
    if (count < 1 || !positions || !velocities) return fputs("invalid number of bodies\n", stderr), 2;
    for (int i = 0; i < count; i++) positions[i] = random_vector();

    for (int step = 1; step <= steps; step++) {
#pragma omp parallel for
        for (int i = 0; i < count; i++) {
            Vector a = acceleration(positions, count, positions[i]), *v = &velocities[i];
            v->x += dt * a.x, v->y += dt * a.y, v->z += dt * a.z;
        }
        double energy = 0;
        for (int i = 0; i < count; i++) {
            Vector *p = &positions[i], v = velocities[i];
            p->x += dt * v.x, p->y += dt * v.y, p->z += dt * v.z;
            energy += (v.x * v.x + v.y * v.y + v.z * v.z) / 2;
        }
        if (step % 10 == 0) printf("step %d: kinetic energy %.15g\n", step, energy), fflush(stdout);
    }
    return 0;
}
