/* A disk that fails on demand, for LD_PRELOAD. It affects files named topics.db*, and is controlled by files beside them:
 *
 *   die     holds N: the process is killed at its Nth step from then on; each write is one, each sync two
 *   hang    a sync waits until this file is gone
 *   full    writes fail with ENOSPC
 *   broken  syncs fail with EIO
 *
 * A sync copies its file to NAME.synced, which is what a power cut leaves. SIGURG sets the clock 30 days ahead, or back.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/sendfile.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define PATH 1024

static int is_store_file(int fd, char *path) {
    char link[64];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t size = readlink(link, path, PATH - 1);
    path[size < 0 ? 0 : size] = 0;
    return strstr(path, "/topics.db") && !strstr(path, "-shm");
}

/* The number in a file beside `path`: -1 if it has none, 0 if there is no such file. */
static int control_value(const char *path, const char *control) {
    char name[2 * PATH];
    int number;
    snprintf(name, sizeof name, "%.*s/%s", (int)(strrchr(path, '/') - path), path, control);
    FILE *file = fopen(name, "r");
    if (!file) return 0;
    if (fscanf(file, "%d", &number) != 1) number = -1;
    fclose(file);
    return number;
}

static void step(const char *path) {
    static int steps;
    int last = control_value(path, "die");
    if (last > 0 && ++steps >= last) raise(SIGKILL);
}

ssize_t pwrite64(int fd, const void *data, size_t size, off64_t at) {
    char path[PATH];
    if (is_store_file(fd, path)) {
        step(path);
        if (control_value(path, "full")) return errno = ENOSPC, -1;
    }
    return syscall(SYS_pwrite64, fd, data, size, at);
}

ssize_t pwrite(int fd, const void *data, size_t size, off_t at) { return pwrite64(fd, data, size, at); }

int fsync(int fd) {
    char path[PATH], part[2 * PATH], synced[2 * PATH];
    if (!is_store_file(fd, path)) return 0;
    while (control_value(path, "hang")) usleep(5000);
    if (control_value(path, "broken")) return errno = EIO, -1;
    step(path);
    snprintf(part, sizeof part, "%s.part", path);
    snprintf(synced, sizeof synced, "%s.synced", path);
    int copy = open(part, O_WRONLY | O_CREAT | O_TRUNC, 0600);
    for (off_t at = 0; sendfile(copy, fd, &at, 1 << 30) > 0;) continue;
    close(copy);
    rename(part, synced);
    step(path);
    return 0;
}

int fdatasync(int fd) { return fsync(fd); }

static volatile sig_atomic_t ahead;

static void jump(int number) { ahead = !ahead; }

__attribute__((constructor)) static void listen_for_jumps(void) { signal(SIGURG, jump); }

int clock_gettime(clockid_t clock, struct timespec *now) {
    int status = syscall(SYS_clock_gettime, clock, now);
    if (clock == CLOCK_REALTIME && ahead) now->tv_sec += 30 * 86400;
    return status;
}
