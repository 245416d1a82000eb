/* A library for LD_PRELOAD. It records, in the file POWER_TRACE, every change and every sync below the directory POWER_ROOT,
 * in order. The test computes from that what a disk may contain after a power loss.
 *
 * It kills the process before the operation number POWER_CUT, or after the first rename to the name POWER_CUT_AFTER. The
 * operation number POWER_FAIL fails with the error POWER_ERRNO. With POWER_FAIL_SYNC_OF, only the syncs of threads whose
 * names begin with that text are counted for it.
 *
 * A failed sync fails as on Linux 4.13 and later. The system drops what it could not write, and reports that once to each
 * open file: `open` makes one, `dup` doesn't. So the next sync of the same open file succeeds, without the lost data. A
 * sync of a file that was open before fails once, too, even if another thread saw the first error and ignored it.
 *
 * Changes go to the kernel. Syncs do nothing, because nobody reads the real files after a power loss. `sync_file_range` is
 * not recorded: it makes neither the file's size durable nor the data in the device's cache. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <signal.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/types.h>
#include <sys/uio.h>
#include <unistd.h>

enum { CREATE = 1, WRITE, TRUNCATE, SYNC, RENAME, UNLINK, MKDIR, SYNC_FAILED, MOVE };

static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
static char root[PATH_MAX];
static size_t root_len;
static int trace = -1;
static long cut_at, fail_at, fail_with, operations, syncs_of_thread;
static const char *fail_sync_of, *cut_after;
/* The files, by descriptor, whose next sync reports the failed sync of another one. */
enum { DESCRIPTORS = 1024 };
static char unreported[DESCRIPTORS];

static void give_up(const char *why) {
    dprintf(2, "power loss shim: %s\n", why);
    abort();
}

__attribute__((constructor)) static void start(void) {
    const char *r = getenv("POWER_ROOT"), *t = getenv("POWER_TRACE"), *c = getenv("POWER_CUT");
    const char *f = getenv("POWER_FAIL"), *e = getenv("POWER_ERRNO");
    if (!r || !t) return;
    root_len = strlen(r);
    memcpy(root, r, root_len + 1);
    cut_at = c ? atol(c) : 0;
    fail_at = f ? atol(f) : 0;
    fail_with = e ? atol(e) : EIO;
    fail_sync_of = getenv("POWER_FAIL_SYNC_OF");
    cut_after = getenv("POWER_CUT_AFTER");
    /* A process that hangs must not outlive the test. */
    alarm(60);
    int fd = syscall(SYS_openat, AT_FDCWD, t, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
    trace = fcntl(fd, F_DUPFD_CLOEXEC, 200);
    if (trace < 0) give_up("can't open the trace; it needs a limit of more than 200 open files");
    syscall(SYS_close, fd);
}

static int ours(const char *path) {
    return trace >= 0 && path && !strncmp(path, root, root_len) && (path[root_len] == '/' || !path[root_len]);
}

static int ours_fd(int fd) {
    char link[64], path[PATH_MAX];
    if (trace < 0 || fd <= 2 || fd == trace) return 0;
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t n = readlink(link, path, sizeof path - 1);
    if (n <= 0) return 0;
    path[n] = 0;
    return ours(path);
}

static void cut(void) {
    kill(getpid(), SIGKILL);
    for (;;) pause();
}

/* Locks the mutex before an operation, and counts it. */
static void lock_and_count(void) {
    pthread_mutex_lock(&mutex);
    if (++operations == cut_at) cut();
}

/* Locks the mutex before an operation. Unlocks it and returns 0 if the operation is to fail. */
static int begin(void) {
    lock_and_count();
    if (fail_sync_of || operations != fail_at) return 1;
    pthread_mutex_unlock(&mutex);
    errno = fail_with;
    return 0;
}

static void record(uint8_t op, uint64_t inode, uint64_t a, const void *data, uint64_t len) {
    uint8_t head[33];
    head[0] = op;
    memcpy(head + 1, &inode, 8);
    memcpy(head + 9, &a, 8);
    memcpy(head + 17, &len, 8);
    memset(head + 25, 0, 8);
    struct iovec parts[2] = {{head, sizeof head}, {(void *)data, len}};
    int saved = errno;
    if (syscall(SYS_writev, trace, parts, 2) != (long)(sizeof head + len)) give_up("can't write the trace");
    errno = saved;
}

static uint64_t inode_of_fd(int fd) {
    struct stat st;
    if (fstat(fd, &st)) give_up("fstat");
    return st.st_ino;
}

static uint64_t inode_of(int dir, const char *path) {
    struct stat st;
    return fstatat(dir, path, &st, AT_SYMLINK_NOFOLLOW) ? 0 : st.st_ino;
}

/* Returns the inode of the directory, and sets the name in it. */
static uint64_t parent_of(int dir, const char *path, const char **name) {
    char directory[PATH_MAX];
    const char *slash = strrchr(path, '/');
    *name = slash ? slash + 1 : path;
    if (!slash) return inode_of_fd(dir);
    memcpy(directory, path, slash - path);
    directory[slash - path] = 0;
    return inode_of(dir, directory);
}

/* A file that is opened after an error was reported doesn't report it. The mutex is locked. */
static int open_locked(int dir, const char *path, int flags, mode_t mode) {
    int fd = syscall(SYS_openat, dir, path, flags, mode);
    if (fd >= 0 && fd < DESCRIPTORS) unreported[fd] = 0;
    return fd;
}

static int open_at(int dir, const char *path, int flags, mode_t mode) {
    int changes = flags & (O_CREAT | O_TRUNC);
    if (!changes || !(path[0] == '/' ? ours(path) : dir != AT_FDCWD && ours_fd(dir))) {
        pthread_mutex_lock(&mutex);
        int fd = open_locked(dir, path, flags, mode);
        pthread_mutex_unlock(&mutex);
        return fd;
    }
    if (flags & O_APPEND) give_up("a file is opened for appending");
    if (!begin()) return -1;
    uint64_t before = inode_of(dir, path);
    int fd = open_locked(dir, path, flags, mode);
    if (fd >= 0 && !before) {
        const char *name;
        uint64_t parent = parent_of(dir, path, &name);
        record(CREATE, inode_of_fd(fd), parent, name, strlen(name));
    } else if (fd >= 0 && (flags & O_TRUNC)) {
        record(TRUNCATE, before, 0, NULL, 0);
    }
    pthread_mutex_unlock(&mutex);
    return fd;
}

#define MODE(last) mode_t mode = 0; if (flags & (O_CREAT | O_TMPFILE)) { va_list v; va_start(v, last); mode = va_arg(v, mode_t); va_end(v); }
int open(const char *path, int flags, ...) { MODE(flags) return open_at(AT_FDCWD, path, flags, mode); }
int open64(const char *path, int flags, ...) { MODE(flags) return open_at(AT_FDCWD, path, flags, mode); }
int openat(int dir, const char *path, int flags, ...) { MODE(flags) return open_at(dir, path, flags, mode); }
int openat64(int dir, const char *path, int flags, ...) { MODE(flags) return open_at(dir, path, flags, mode); }

static ssize_t write_at(int fd, const void *data, size_t len, off_t at, int positioned) {
    if (!begin()) return -1;
    if (!positioned) at = syscall(SYS_lseek, fd, 0, SEEK_CUR);
    ssize_t n = positioned ? syscall(SYS_pwrite64, fd, data, len, at) : syscall(SYS_write, fd, data, len);
    if (n > 0) record(WRITE, inode_of_fd(fd), at, data, n);
    pthread_mutex_unlock(&mutex);
    return n;
}

ssize_t write(int fd, const void *data, size_t len) {
    return ours_fd(fd) ? write_at(fd, data, len, 0, 0) : syscall(SYS_write, fd, data, len);
}
ssize_t pwrite64(int fd, const void *data, size_t len, off64_t at) {
    return ours_fd(fd) ? write_at(fd, data, len, at, 1) : syscall(SYS_pwrite64, fd, data, len, at);
}
ssize_t pwrite(int fd, const void *data, size_t len, off_t at) { return pwrite64(fd, data, len, at); }

int ftruncate64(int fd, off64_t len) {
    if (!ours_fd(fd)) return syscall(SYS_ftruncate, fd, len);
    if (!begin()) return -1;
    int r = syscall(SYS_ftruncate, fd, len);
    if (!r) record(TRUNCATE, inode_of_fd(fd), len, NULL, 0);
    pthread_mutex_unlock(&mutex);
    return r;
}
int ftruncate(int fd, off_t len) { return ftruncate64(fd, len); }

/* Whether this sync is the one that POWER_FAIL chose. */
static int sync_is_to_fail(void) {
    char thread[16] = "";
    if (!fail_sync_of) return operations == fail_at;
    prctl(PR_GET_NAME, thread);
    return !strncmp(thread, fail_sync_of, strlen(fail_sync_of)) && ++syncs_of_thread == fail_at;
}

static int sync_fd(int fd, long number) {
    if (!ours_fd(fd)) return syscall(number, fd);
    lock_and_count();
    struct stat file, other;
    if (fstat(fd, &file)) give_up("fstat");
    int fails = sync_is_to_fail();
    record(fails ? SYNC_FAILED : SYNC, file.st_ino, 0, NULL, 0);
    for (int i = 0; fails && i < DESCRIPTORS; i++)
        if (!fstat(i, &other) && other.st_ino == file.st_ino && other.st_dev == file.st_dev) unreported[i] = i != fd;
    if (!fails && fd < DESCRIPTORS && unreported[fd]) {
        unreported[fd] = 0;
        fails = 1;
    }
    pthread_mutex_unlock(&mutex);
    if (fails) errno = fail_with;
    return fails ? -1 : 0;
}
int fsync(int fd) { return sync_fd(fd, SYS_fsync); }
int fdatasync(int fd) { return sync_fd(fd, SYS_fdatasync); }
int sync_file_range(int fd, off64_t at, off64_t len, unsigned flags) {
    return ours_fd(fd) ? 0 : syscall(SYS_sync_file_range, fd, at, len, flags);
}

int rename(const char *from, const char *to) {
    if (!ours(from) && !ours(to)) return syscall(SYS_renameat, AT_FDCWD, from, AT_FDCWD, to);
    if (!begin()) return -1;
    const char *old_name, *new_name;
    uint64_t inode = inode_of(AT_FDCWD, from), parent = parent_of(AT_FDCWD, from, &old_name);
    /* The model of the disk refuses a rename between directories. */
    int op = parent == parent_of(AT_FDCWD, to, &new_name) ? RENAME : MOVE;
    int r = syscall(SYS_renameat, AT_FDCWD, from, AT_FDCWD, to);
    if (!r) {
        char both[2 * NAME_MAX + 2];
        int n = snprintf(both, sizeof both, "%s/%s", old_name, new_name);
        record(op, inode, parent, both, n);
        if (cut_after && !strcmp(new_name, cut_after)) cut();
    }
    pthread_mutex_unlock(&mutex);
    return r;
}

int unlinkat(int dir, const char *path, int flags) {
    if (!(path[0] == '/' ? ours(path) : dir != AT_FDCWD && ours_fd(dir))) return syscall(SYS_unlinkat, dir, path, flags);
    if (!begin()) return -1;
    const char *name;
    uint64_t parent = parent_of(dir, path, &name);
    int r = syscall(SYS_unlinkat, dir, path, flags);
    if (!r) record(UNLINK, 0, parent, name, strlen(name));
    pthread_mutex_unlock(&mutex);
    return r;
}
int unlink(const char *path) { return unlinkat(AT_FDCWD, path, 0); }
int rmdir(const char *path) { return unlinkat(AT_FDCWD, path, AT_REMOVEDIR); }

int mkdir(const char *path, mode_t mode) {
    if (!ours(path)) return syscall(SYS_mkdirat, AT_FDCWD, path, mode);
    if (!begin()) return -1;
    const char *name;
    uint64_t parent = parent_of(AT_FDCWD, path, &name);
    int r = syscall(SYS_mkdirat, AT_FDCWD, path, mode);
    if (!r) record(MKDIR, inode_of(AT_FDCWD, path), parent, name, strlen(name));
    pthread_mutex_unlock(&mutex);
    return r;
}

/* Calls that would change a file and are not recorded. */
#define UNKNOWN(name) give_up("this shim does not support " name)
ssize_t writev(int fd, const struct iovec *v, int n) { if (ours_fd(fd)) UNKNOWN("writev"); return syscall(SYS_writev, fd, v, n); }
ssize_t pwritev(int fd, const struct iovec *v, int n, off_t at) { if (ours_fd(fd)) UNKNOWN("pwritev"); return syscall(SYS_pwritev, fd, v, n, at, 0); }
ssize_t pwritev64(int fd, const struct iovec *v, int n, off64_t at) { return pwritev(fd, v, n, at); }
int fallocate(int fd, int mode, off_t at, off_t len) { if (ours_fd(fd)) UNKNOWN("fallocate"); return syscall(SYS_fallocate, fd, mode, at, len); }
int fallocate64(int fd, int mode, off64_t at, off64_t len) { return fallocate(fd, mode, at, len); }
ssize_t copy_file_range(int in, off64_t *a, int out, off64_t *b, size_t n, unsigned f) { if (ours_fd(out)) UNKNOWN("copy_file_range"); return syscall(SYS_copy_file_range, in, a, out, b, n, f); }
int renameat2(int a, const char *b, int c, const char *d, unsigned e) { if (ours(b) || ours(d)) UNKNOWN("renameat2"); return syscall(SYS_renameat2, a, b, c, d, e); }
