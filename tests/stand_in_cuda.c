/* A stand-in for NVIDIA's driver, CUDA's runtime and cuBLAS; see stand_in_cuda.py.
   The GPU's memory is the host's, cuBLAS multiplies on the CPU, and all other kernels do nothing.
   Each GPU has MIB of memory, which its processes share. A product takes RUN_MS longer, whatever its size. The input
   POISON causes an illegal access, after which all work of the process fails. So does a byte at the end of the
   GPU's file of accounts. The driver does not start while FOLDER has a file "late". */
#define _GNU_SOURCE
#include <fcntl.h>
#include <malloc.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <unistd.h>

enum { OPERATING_SYSTEM = 304, NO_KERNEL_IMAGE = 209, OUT_OF_MEMORY = 2, ILLEGAL_ADDRESS = 700, NOT_READY = 802 };
enum { PROCESSES = 64, HANDLE_BYTES = 4096 };
static int started, last_error, orders[2], answers[2], broken, accounts, own;
static _Atomic size_t *used; /* by each process, which locks one byte of the file while it lives */

static int open_account(void) {
    char path[4096];
    snprintf(path, sizeof path, "%s/memory-%s", FOLDER, getenv("CUDA_VISIBLE_DEVICES") ?: "0");
    if ((accounts = open(path, O_RDWR | O_CREAT, 0600)) < 0 || ftruncate(accounts, PROCESSES * sizeof *used)) return 1;
    used = mmap(0, PROCESSES * sizeof *used, PROT_READ | PROT_WRITE, MAP_SHARED, accounts, 0);
    while (fcntl(accounts, F_SETLK, &(struct flock){.l_type = F_WRLCK, .l_start = own, .l_len = 1}))
        if (++own == PROCESSES) return 1;
    return used[own] = 0;
}

static size_t free_bytes(void) {
    long left = (long)MIB << 20;
    for (int at = 0; at < PROCESSES; at++) {
        struct flock lock = {.l_type = F_WRLCK, .l_start = at, .l_len = 1};
        if (used[at] && (at == own || fcntl(accounts, F_GETLK, &lock) || lock.l_type != F_UNLCK)) left -= used[at];
    }
    return left < 0 ? 0 : left;
}

static int can_read(const char *path) {
    int file = open(path, O_RDONLY);
    return file >= 0 && !close(file);
}

/* The driver's own thread blocks all signals, and opens what it is told to, as code that took it over would. */
static void *serve(void *unused) {
    sigset_t all;
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, 0);
    for (const char *path; read(orders[0], &path, sizeof path) > 0;) {
        char answer = can_read(path);
        if (write(answers[1], &answer, 1) != 1) break;
    }
    return unused;
}

int driver_thread_reads(const char *path) {
    char answer = -1;
    if (write(orders[1], &path, sizeof path) < 0 || read(answers[0], &answer, 1) < 0) return -1;
    return answer;
}

/* Its start needs a file and a socket that no sandbox allows, and does not survive a fork. */
int cuInit(unsigned flags) {
    pthread_t thread;
    if (started) return started == getpid() ? 0 : 3;
    if (can_read(FOLDER "/late")) return NOT_READY;
    if (!can_read("/etc/passwd") || close(socket(AF_UNIX, SOCK_DGRAM, 0))) return OPERATING_SYSTEM;
    if (pipe(orders) || pipe(answers) || pthread_create(&thread, 0, serve, 0)) return OPERATING_SYSTEM;
    if (open_account()) return OPERATING_SYSTEM;
    started = getpid();
    return driver_thread_reads("/dev/null") != 1;
}

int cudaLaunchKernel(void) {
    if (CRASHES) abort();
    if (MAJOR < 8) return last_error = NO_KERNEL_IMAGE;
    if (*LATER && !can_read(LATER)) return last_error = OPERATING_SYSTEM;
    if (NEEDS_SOCKET && close(socket(AF_UNIX, SOCK_DGRAM, 0))) return last_error = OPERATING_SYSTEM;
    return 0;
}
int __cudaLaunchKernel(void) { return cudaLaunchKernel(); }
int cudaPeekAtLastError(void) { return last_error; }
int cudaGetLastError(void) { int error = last_error; last_error = 0; return error; }
const char *cudaGetErrorString(int error) {
    if (error == OUT_OF_MEMORY) return "out of memory";
    if (error == ILLEGAL_ADDRESS) return "an illegal memory access was encountered";
    return error == NO_KERNEL_IMAGE ? "no kernel image is available for execution on the device" : "OS call failed";
}
const char *cudaGetErrorName(int error) { return "cudaError"; }

int cuDeviceGetName(char *name, int size, int device) { return !strncpy(name, "Stand-in GPU", size); }
int cuDeviceGetAttribute(int *value, int which, int device) {
    *value = which == 75 ? MAJOR : which == 76 ? 0 : 1024;
    return 0;
}
int cudaDeviceGetAttribute(int *value, int which, int device) { return cuDeviceGetAttribute(value, which, device); }
int cudaGetDeviceProperties(int *properties, int device) { /* cudaDeviceProp of CUDA 13, as 252 ints */
    for (int at = 0; at < 252; at++) properties[at] = at < 76 ? 0 : 1024;
    properties[90] = MAJOR, properties[91] = 0;
    return cuInit(0);
}
int cudaGetDeviceCount(int *count) { *count = 1; return cuInit(0); }
int cudaSetDevice(int device) { return cuInit(0); }
int cudaGetDevice(int *device) { return *device = 0; }
int cudaDeviceSynchronize(void) { return lseek(accounts, 0, SEEK_END) % 2 == 1 ? ILLEGAL_ADDRESS : broken; }
int cudaStreamSynchronize(void *stream) { return broken; }
int cudaMemGetInfo(size_t *unused, size_t *total) {
    *unused = free_bytes(), *total = (long)MIB << 20;
    return cudaDeviceSynchronize();
}
int cudaMalloc(void **place, size_t size) {
    if (size > free_bytes() || posix_memalign(place, 256, size)) return OUT_OF_MEMORY;
    used[own] += malloc_usable_size(*place);
    return broken;
}
int cudaFree(void *place) { used[own] -= malloc_usable_size(place); free(place); return broken; }
int cudaMallocHost(void **place, size_t size) { return posix_memalign(place, 256, size); }
int cudaMemcpy(void *to, const void *from, size_t size) { memmove(to, from, size); return broken; }
int cudaMemcpyAsync(void *to, const void *from, size_t size) { return cudaMemcpy(to, from, size); }
int cudaStreamCreateWithFlags(void **stream) { *stream = &started; return 0; }
int cublasCreate_v2(void **handle) { *handle = &started; return free_bytes() < HANDLE_BYTES ? 3 : 0; }
const char *cublasGetStatusString(int status) { return "the resource allocation failed"; }
int cuGetErrorName(int error, const char **name) { *name = "CUDA_ERROR"; return 0; }
int cuDevicePrimaryCtxRetain(void **context, int device) { return free_bytes() < HANDLE_BYTES ? OUT_OF_MEMORY : 0; }
int cuDevicePrimaryCtxRelease_v2(int device) { return 0; }
int cuCtxGetCurrent(void **context) { *context = &started; return 0; }
int cuCtxSetCurrent(void *context) { return 0; }
int cuCtxPushCurrent_v2(void *context) { return 0; }
int cuCtxPopCurrent_v2(void **context) { return 0; }
int cuGetErrorString(int error, const char **text) { *text = cudaGetErrorString(error); return 0; }
int cuMemGetInfo_v2(size_t *unused, size_t *total) { return cudaMemGetInfo(unused, total); }
int cuDeviceTotalMem_v2(size_t *total, int device) { *total = (long)MIB << 20; return 0; }

int cublasSgemm_v2(void *handle, int turn_a, int turn_b, int m, int n, int k, const float *alpha, const float *a,
                   int step_a, const float *b, int step_b, const float *beta, float *c, int step_c) {
    if (*b == POISON) broken = ILLEGAL_ADDRESS;
    usleep(1000 * RUN_MS);
    for (int row = 0; row < m; row++)
        for (int column = 0; column < n; column++) {
            float sum = 0, *place = &c[row + column * step_c];
            for (int at = 0; at < k; at++)
                sum += a[turn_a ? at + row * step_a : row + at * step_a] *
                       b[turn_b ? column + at * step_b : at + column * step_b];
            *place = *alpha * sum + (*beta ? *beta * *place : 0);
        }
    return 0;
}
