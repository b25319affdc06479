/* For LD_PRELOAD: counts the bytes that Python and every library copy with memcpy and memmove. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stddef.h>
#include <stdint.h>

uint64_t *copied_bytes; /* Set by sitecustomize.py. */

void *memmove(void *to, const void *from, size_t size) {
    static void *(*real)(void *, const void *, size_t);
    if (!real) real = dlsym(RTLD_NEXT, "memmove");
    if (copied_bytes) __atomic_fetch_add(copied_bytes, size, __ATOMIC_RELAXED);
    return real(to, from, size);
}

void *memcpy(void *to, const void *from, size_t size) { return memmove(to, from, size); }
