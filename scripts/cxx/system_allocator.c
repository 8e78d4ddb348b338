/* The functions of jemalloc that Rust's bindings call, implemented with the system allocator. `make` beside this file says why. */

#include <errno.h>
#include <stdlib.h>
#include <string.h>

#ifdef PREFIXED
#define NAME(name) _rjem_##name
void *NAME(malloc)(size_t size) { return malloc(size); }
void *NAME(calloc)(size_t count, size_t size) { return calloc(count, size); }
void *NAME(realloc)(void *old, size_t size) { return realloc(old, size); }
#else
#define NAME(name) name
#endif

/* The flags hold the binary logarithm of the alignment, and a bit that asks for zeroed memory. */
enum { LOG_ALIGNMENT_MASK = 0x3f, ZEROED = 0x40 };

void *NAME(mallocx)(size_t size, int flags) {
    size_t alignment = (size_t)1 << (flags & LOG_ALIGNMENT_MASK);
    void *block;
    if (posix_memalign(&block, alignment < sizeof block ? sizeof block : alignment, size) != 0) return NULL;
    return flags & ZEROED ? memset(block, 0, size) : block;
}

#ifdef __APPLE__
#include <malloc/malloc.h>
#define usable_size malloc_size
#else
#include <malloc.h>
#define usable_size malloc_usable_size
#endif

/* The system's realloc would not keep the alignment. */
void *NAME(rallocx)(void *old, size_t size, int flags) {
    void *block = NAME(mallocx)(size, flags);
    if (block == NULL) return NULL;

    size_t old_size = usable_size(old);
    memcpy(block, old, old_size < size ? old_size : size);
    free(old);
    return block;
}

void NAME(sdallocx)(void *block, size_t size, int flags) { free(block); }

/* There are no settings. */
int NAME(mallctl)(const char *name, void *old, size_t *old_size, void *new, size_t new_size) { return ENOENT; }
int NAME(mallctlnametomib)(const char *name, size_t *mib, size_t *length) { return ENOENT; }
int NAME(mallctlbymib)(const size_t *mib, size_t length, void *old, size_t *old_size, void *new, size_t new_size) { return ENOENT; }
