/* Writes down what a process does to the files below $DISK_LOG_ROOT: preload it, and read $DISK_LOG (power_cut.py).
 *
 * A record is a line, "KIND NUMBER LENGTH PATH", and LENGTH bytes. All but syncs is done one at a time, in the order of
 * the log. The number of a sync is how long the log was when it began: what came later it need not have covered. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "uring.h"

static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
static const char *root;
static int log_fd, index_fd = -1;

__attribute__((constructor)) static void begin(void) {
    direct = dlsym(RTLD_NEXT, "syscall");
    log_fd = direct(SYS_openat, AT_FDCWD, getenv("DISK_LOG"), O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0644);
    root = getenv("DISK_LOG_ROOT");
}
static int is_index(const char *path) { return strlen(path) > 4 && !strcmp(path + strlen(path) - 4, "-shm"); }
static void find(int fd, char *path) {
    char link[32];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, path, PATH_MAX - 1);
    path[length < 0 ? 0 : length] = 0;
}
static void note(const char *kind, const char *path, long number, const void *data, long length) {
    if (!root || strncmp(path, root, strlen(root)) || (path[strlen(root)] && path[strlen(root)] != '/')) return;
    dprintf(log_fd, "%s %ld %ld %s\n", kind, number, length, path);
    if (direct(SYS_write, log_fd, data, length) != length) abort();
}
/* The end of a call that began with the mutex taken. */
static long ended(long result, const char *kind, const char *path, long number, const void *data, long length) {
    if (result >= 0) note(kind, path, number, data, length);
    pthread_mutex_unlock(&mutex);
    return result;
}
static void tell_of_the_journal(void);
ssize_t pwrite64(int fd, const void *data, size_t length, off64_t offset) {
    char path[PATH_MAX];
    find(fd, path);
    pthread_mutex_lock(&mutex);
    if (!strcmp(path, getenv("DISK_LOG_ACKNOWLEDGED"))) tell_of_the_journal();
    long written = direct(SYS_pwrite64, fd, data, length, offset);
    return ended(written, "write", path, offset, data, written);
}
ssize_t write(int fd, const void *data, size_t length) {
    char path[PATH_MAX];
    find(fd, path);
    pthread_mutex_lock(&mutex);
    long written = direct(SYS_write, fd, data, length);
    /* Where it ended: a file that is appended to has no place before. */
    return ended(written, "write", path, lseek(fd, 0, SEEK_CUR) - written, data, written);
}
int ftruncate64(int fd, off64_t size) {
    char path[PATH_MAX];
    find(fd, path);
    pthread_mutex_lock(&mutex);
    return ended(direct(SYS_ftruncate, fd, size), "truncate", path, size, "", 0);
}
int fsync(int fd) {
    char path[PATH_MAX], index[PATH_MAX], head[136];
    find(fd, path);
    find(index_fd, index);
    pthread_mutex_lock(&mutex);
    /* The WAL's index is mapped, not written, so its head is looked at now and then. */
    long length = is_index(index) ? direct(SYS_pread64, index_fd, head, sizeof head, 0L) : 0;
    if (length > 0) note("write", index, 0, head, length);
    long begun = lseek(log_fd, 0, SEEK_END);
    pthread_mutex_unlock(&mutex);
    /* What is on the disk is up to who reads the log. It takes its time, in which the other threads go on. */
    usleep(500);
    pthread_mutex_lock(&mutex);
    return ended(0, "sync", path, begun, "", 0);
}
/* The journal's writes. The end of one is a sync of what it wrote, and nobody is told of it before. */
static char journal[PATH_MAX];
static long place;
static unsigned begun;
static void tell_of_the_journal(void) {
    if (!place || completed() != begun) return;
    if (fcntl(entry->fd, F_GETFL) & O_DSYNC) note("written", journal, place, "", 0);
    place = 0;
}
static void submitting(void) {
    find(entry->fd, journal);
    pthread_mutex_lock(&mutex);
    /* The next one may begin before anybody is told of the last one, but not before that has ended. */
    tell_of_the_journal();
    place = lseek(log_fd, 0, SEEK_END);
    begun = completed() + 1;
    note("write", journal, entry->off, (void *)entry->addr, entry->len);
}
static void submitted(void) { pthread_mutex_unlock(&mutex); }
int fdatasync(int fd) { return fsync(fd); }
int open64(const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    int mode = flags & O_CREAT ? va_arg(rest, int) : 0;
    va_end(rest);
    pthread_mutex_lock(&mutex);
    int fd = direct(SYS_openat, AT_FDCWD, path, flags, mode);
    if (flags & O_RDWR && is_index(path)) index_fd = fd;
    return ended(fd, "open", path, 0, "", 0);
}
int mkdir(const char *path, mode_t mode) {
    pthread_mutex_lock(&mutex);
    return ended(direct(SYS_mkdirat, AT_FDCWD, path, mode), "mkdir", path, 0, "", 0);
}
int unlink(const char *path) {
    pthread_mutex_lock(&mutex);
    return ended(direct(SYS_unlinkat, AT_FDCWD, path, 0), "unlink", path, 0, "", 0);
}
int rename(const char *path, const char *to) {
    pthread_mutex_lock(&mutex);
    return ended(direct(SYS_renameat2, AT_FDCWD, path, AT_FDCWD, to, 0), "rename", path, 0, to, strlen(to));
}
/* Nothing is done then that is not in the log. */
void _exit(int status) {
    pthread_mutex_lock(&mutex);
    for (;;) direct(SYS_exit_group, status);
}
