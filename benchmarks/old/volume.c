/* A library for LD_PRELOAD that models a small cloud volume under the SQLite file VOLUME_FILE and its write-ahead log.
 *
 * All processes that map VOLUME_STATE share the volume's queue, its page cache and its counters. The model sees
 * pread64, pwrite64, fsync and fdatasync, which are the calls that SQLite makes. benchmarks/methods.md has its rules.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum {
    SECOND = 1000000000, /* times are in nanoseconds */
    LATENCY = SECOND / 1000,
    OPERATION_TIME = SECOND / 3000,
    PAGE_BYTES = 4096,
    PAGE_TIME = PAGE_BYTES * 8, /* 125 MB/s */
    MAX_WRITE_PAGES = 64,
    READ_AHEAD_PAGES = 32,
    QUEUE_DEPTH = 32, /* the writes that a sync queues at a time, and so the most that another caller waits for */
    MAX_PAGES = 1 << 25,
    MAX_FDS = 1 << 16,
};
enum Kind { OTHER, DATABASE, LOG, KINDS };
enum Cached { ABSENT, READ, WRITTEN };

/* The layout must match `_State` in volume.py. */
static struct {
    _Atomic int64_t is_slow, free_at, written_bytes, writes, reads;
    uint8_t cache[MAX_PAGES];
} *state;

typedef struct {
    int *pages;
    size_t count, capacity;
} Dirty;

static const char *database;
static uint8_t kinds[MAX_FDS];
static Dirty dirty[KINDS];
static pthread_mutex_t dirty_lock = PTHREAD_MUTEX_INITIALIZER;

__attribute__((constructor)) static void map_state(void) {
    int fd = syscall(SYS_openat, AT_FDCWD, getenv("VOLUME_STATE"), O_RDWR);
    state = mmap(NULL, sizeof *state, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (state == MAP_FAILED) abort();
    syscall(SYS_close, fd);
    database = getenv("VOLUME_FILE");
}

/* The queue. */

static int64_t operation_time(int64_t pages) {
    return pages * PAGE_TIME > OPERATION_TIME ? pages * PAGE_TIME : OPERATION_TIME;
}

/* Occupy the volume for `duration` as soon as it is free, and sleep until it answers. */
static void occupy(int64_t duration) {
    if (!state->is_slow) return;
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    int64_t now = time.tv_sec * SECOND + time.tv_nsec;
    int64_t free_at = state->free_at;
    int64_t end;
    do {
        end = (free_at > now ? free_at : now) + duration;
    } while (!atomic_compare_exchange_weak(&state->free_at, &free_at, end));
    end += LATENCY - OPERATION_TIME;
    time = (struct timespec){end / SECOND, end % SECOND};
    while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &time, NULL) == EINTR) {}
}

/* Opening and closing. */

static enum Kind kind_of_path(const char *path) {
    if (!database || strncmp(path, database, strlen(database))) return OTHER;
    const char *suffix = path + strlen(database);
    if (!*suffix) return DATABASE;
    return strcmp(suffix, "-wal") ? OTHER : LOG;
}

static enum Kind kind_of(int fd) { return fd >= 0 && fd < MAX_FDS ? kinds[fd] : OTHER; }

int open64(const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    int has_mode = flags & O_CREAT || (flags & O_TMPFILE) == O_TMPFILE;
    int fd = syscall(SYS_openat, AT_FDCWD, path, flags, has_mode ? va_arg(rest, int) : 0);
    va_end(rest);
    if (fd >= 0 && fd < MAX_FDS) kinds[fd] = kind_of_path(path);
    return fd;
}
int open(const char *, int, ...) __attribute__((alias("open64")));

int close(int fd) {
    if (kind_of(fd) != OTHER) kinds[fd] = OTHER;
    return syscall(SYS_close, fd);
}

/* Reading. The write-ahead log is always cached. */

static void fetch(int64_t first) {
    int is_sequential = first > 0 && state->cache[first - 1] != ABSENT;
    int64_t end = first + (is_sequential ? READ_AHEAD_PAGES : 1);
    if (end > MAX_PAGES) abort();
    state->reads++;
    occupy(operation_time(end - first));
    for (int64_t page = first; page < end; page++) {
        if (state->cache[page] == ABSENT) state->cache[page] = READ;
    }
}

ssize_t pread64(int fd, void *data, size_t size, off64_t at) {
    if (kind_of(fd) == DATABASE) {
        for (size_t page = at / PAGE_BYTES; page * PAGE_BYTES < at + size; page++) {
            if (state->cache[page] == ABSENT) fetch(page);
        }
    }
    return syscall(SYS_pread64, fd, data, size, at);
}

/* Writing. */

static void mark_dirty(Dirty *file, int page) {
    pthread_mutex_lock(&dirty_lock);
    if (file->count == file->capacity) {
        file->capacity = 2 * file->capacity + 64;
        file->pages = realloc(file->pages, file->capacity * sizeof(int));
    }
    file->pages[file->count++] = page;
    pthread_mutex_unlock(&dirty_lock);
}

ssize_t pwrite64(int fd, const void *data, size_t size, off64_t at) {
    enum Kind kind = kind_of(fd);
    if (kind != OTHER) {
        for (size_t page = at / PAGE_BYTES; page * PAGE_BYTES < at + size; page++) {
            if (page >= MAX_PAGES) abort();
            mark_dirty(&dirty[kind], page);
            if (kind == DATABASE) state->cache[page] = WRITTEN;
        }
    }
    return syscall(SYS_pwrite64, fd, data, size, at);
}

static int compare(const void *a, const void *b) { return *(const int *)a - *(const int *)b; }

/* Write a file's dirty pages, with one operation for adjacent ones. */
static void write_out(Dirty file) {
    qsort(file.pages, file.count, sizeof(int), compare);
    int64_t queued_time = 0;
    int writes = 0;
    for (size_t next = 0; next < file.count;) {
        int first = file.pages[next];
        int end = first;
        while (next < file.count && file.pages[next] <= end && file.pages[next] < first + MAX_WRITE_PAGES) {
            end = file.pages[next++] + 1;
        }
        state->writes++;
        state->written_bytes += (end - first) * PAGE_BYTES;
        queued_time += operation_time(end - first);
        if (++writes % QUEUE_DEPTH == 0 || next == file.count) {
            occupy(queued_time);
            queued_time = 0;
        }
    }
}

static int sync_file(int fd, long call) {
    enum Kind kind = kind_of(fd);
    if (kind == OTHER) return syscall(call, fd);
    pthread_mutex_lock(&dirty_lock);
    Dirty file = dirty[kind];
    dirty[kind] = (Dirty){0};
    pthread_mutex_unlock(&dirty_lock);
    if (file.count) write_out(file);
    free(file.pages);
    return state->is_slow ? 0 : syscall(call, fd); /* the real disk's delay must not add to the model's */
}

int fsync(int fd) { return sync_file(fd, SYS_fsync); }
int fdatasync(int fd) { return sync_file(fd, SYS_fdatasync); }
