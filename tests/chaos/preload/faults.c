/*
 * Preloaded into a server that is to suffer: its wall clock and its disk behave as a small file of numbers says, which the harness
 * rewrites while the server runs. Everything else goes to libc untouched.
 *
 * On a computer without namespaces it also says who dials: connections over loopback come from the server's own address, by which the
 * proxies know them (KONTIKI_CHAOS_ADDRESS); and the server goes when the harness does, which a room would see to elsewhere.
 *
 *   clock_gettime, gettimeofday, time    CLOCK_REALTIME only: monotonic time, by which everything waits, stays true
 *   fsync, fdatasync, sync_file_range    slower; or an error, and then nothing was made durable
 *   connect                              from an address of its own, if it has one
 *   write, pwrite, writev, pwritev       slower; or an error. Regular files only, and never 0 to 2: what it logs is to be read
 *   syncs, writes, read, pread           hang until the numbers change. Reads, like writes, of regular files only
 *
 * Of its files only those suffer whose path holds KONTIKI_CHAOS_FILES, if that is set.
 *
 * The order of the numbers is that of `Suffering` in tests/chaos/src/preload.rs.
 */
#define _GNU_SOURCE
/* The fortified headers define read and pread themselves. */
#undef _FORTIFY_SOURCE
#include <arpa/inet.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/time.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

struct suffering {
    int64_t offset_ns;      /* added to the wall clock */
    int64_t drift_ppm;      /* how much faster it runs */
    int64_t drift_from_ns;  /* since when, by the true wall clock */
    int64_t sync_delay_us;
    int64_t sync_errno;
    int64_t write_delay_us;
    int64_t write_errno;
    int64_t syncs_hang;
    int64_t writes_hang;
    int64_t reads_hang;
};

static const volatile struct suffering *told;
/* Where connections come from; no family: from wherever the kernel says. */
static struct sockaddr_in own;

/* Looked up once, before the first thread: a lookup inside of clock_gettime could come back to it. */
static int (*true_clock_gettime)(clockid_t, struct timespec *);
static int (*true_connect)(int, const struct sockaddr *, socklen_t);
static int (*true_fsync)(int);
static int (*true_fdatasync)(int);
static int (*true_sync_file_range)(int, off64_t, off64_t, unsigned int);
static ssize_t (*true_read)(int, void *, size_t);
static ssize_t (*true_pread)(int, void *, size_t, off64_t);
static ssize_t (*true_write)(int, const void *, size_t);
static ssize_t (*true_pwrite)(int, const void *, size_t, off64_t);
static ssize_t (*true_writev)(int, const struct iovec *, int);
static ssize_t (*true_pwritev)(int, const struct iovec *, int, off64_t);

static void look_up(void) {
    if (true_pwritev) return;
    true_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    true_connect = dlsym(RTLD_NEXT, "connect");
    true_fsync = dlsym(RTLD_NEXT, "fsync");
    true_fdatasync = dlsym(RTLD_NEXT, "fdatasync");
    true_sync_file_range = dlsym(RTLD_NEXT, "sync_file_range");
    true_read = dlsym(RTLD_NEXT, "read");
    true_pread = dlsym(RTLD_NEXT, "pread64");
    true_write = dlsym(RTLD_NEXT, "write");
    true_pwrite = dlsym(RTLD_NEXT, "pwrite64");
    true_writev = dlsym(RTLD_NEXT, "writev");
    true_pwritev = dlsym(RTLD_NEXT, "pwritev64");
}

__attribute__((constructor)) static void begin(void) {
    look_up();
    const char *path = getenv("KONTIKI_CHAOS_SUFFERING");
    int fd = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    if (fd < 0) return;
    void *page = mmap(NULL, sizeof(struct suffering), PROT_READ, MAP_SHARED, fd, 0);
    if (page != MAP_FAILED) told = page;
    close(fd);
}

__attribute__((constructor)) static void take_address(void) {
    const char *address = getenv("KONTIKI_CHAOS_ADDRESS");
    if (!address || inet_pton(AF_INET, address, &own.sin_addr) != 1) return;
    own.sin_family = AF_INET;
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    /* It went before we asked: somebody else is the parent now. */
    const char *parent = getenv("KONTIKI_CHAOS_PARENT");
    if (parent && atoi(parent) != getppid()) raise(SIGKILL);
}

int clock_gettime(clockid_t clock, struct timespec *at) {
    look_up();
    int result = true_clock_gettime(clock, at);
    if (result != 0 || !told || (clock != CLOCK_REALTIME && clock != CLOCK_REALTIME_COARSE)) return result;
    int64_t now = (int64_t)at->tv_sec * 1000000000 + at->tv_nsec;
    int64_t drift = told->drift_ppm;
    if (drift) now += (now - told->drift_from_ns) / 1000000 * drift;
    now += told->offset_ns;
    if (now < 0) now = 0;
    at->tv_sec = now / 1000000000;
    at->tv_nsec = now % 1000000000;
    return 0;
}

int gettimeofday(struct timeval *restrict at, void *restrict zone) {
    (void)zone;
    struct timespec now;
    if (clock_gettime(CLOCK_REALTIME, &now) != 0) return -1;
    at->tv_sec = now.tv_sec;
    at->tv_usec = now.tv_nsec / 1000;
    return 0;
}

time_t time(time_t *at) {
    struct timespec now;
    if (clock_gettime(CLOCK_REALTIME, &now) != 0) return (time_t)-1;
    if (at) *at = now.tv_sec;
    return now.tv_sec;
}

int connect(int fd, const struct sockaddr *to, socklen_t length) {
    look_up();
    int is_loopback = own.sin_family && to->sa_family == AF_INET && length >= (socklen_t)sizeof(struct sockaddr_in) &&
                      ntohl(((const struct sockaddr_in *)to)->sin_addr.s_addr) >> 24 == 127;
    if (is_loopback && bind(fd, (const struct sockaddr *)&own, sizeof own) != 0) return -1;
    return true_connect(fd, to, length);
}

static void wait_us(int64_t us) {
    if (us <= 0) return;
    struct timespec left = {us / 1000000, us % 1000000 * 1000};
    while (nanosleep(&left, &left) != 0 && errno == EINTR) {
    }
}

/* Whether a file is one of those that suffer. */
static int suffers(int fd) {
    const char *part = getenv("KONTIKI_CHAOS_FILES");
    if (!part) return 1;
    int before = errno;
    char link[64], path[4096];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, path, sizeof path - 1);
    errno = before;
    if (length < 0) return 0;
    path[length] = 0;
    return strstr(path, part) != NULL;
}

static void hang_while(const volatile int64_t *hangs) {
    while (*hangs) wait_us(10000);
}

/* Whether a file is a regular one that suffers. */
static int is_suffering_file(int fd) {
    int before = errno;
    struct stat what;
    int is = fd > 2 && fstat(fd, &what) == 0 && S_ISREG(what.st_mode) && suffers(fd);
    errno = before;
    return is;
}

/* Whether this sync fails; it was slow before that. */
static int sync_fails(int fd) {
    if (!told || (!told->sync_errno && !told->sync_delay_us && !told->syncs_hang) || !suffers(fd)) return 0;
    hang_while(&told->syncs_hang);
    wait_us(told->sync_delay_us);
    int error = (int)told->sync_errno;
    if (error) errno = error;
    return error != 0;
}

int fsync(int fd) {
    look_up();
    return sync_fails(fd) ? -1 : true_fsync(fd);
}

int fdatasync(int fd) {
    look_up();
    return sync_fails(fd) ? -1 : true_fdatasync(fd);
}

int sync_file_range(int fd, off64_t from, off64_t length, unsigned int flags) {
    look_up();
    return sync_fails(fd) ? -1 : true_sync_file_range(fd, from, length, flags);
}

static int write_fails(int fd) {
    if (!told || (!told->write_errno && !told->write_delay_us && !told->writes_hang) || !is_suffering_file(fd)) return 0;
    int before = errno;
    hang_while(&told->writes_hang);
    wait_us(told->write_delay_us);
    int error = (int)told->write_errno;
    errno = error ? error : before;
    return error != 0;
}

ssize_t write(int fd, const void *bytes, size_t length) {
    look_up();
    return write_fails(fd) ? -1 : true_write(fd, bytes, length);
}

ssize_t pwrite64(int fd, const void *bytes, size_t length, off64_t at) {
    look_up();
    return write_fails(fd) ? -1 : true_pwrite(fd, bytes, length, at);
}

ssize_t pwrite(int fd, const void *bytes, size_t length, off_t at) {
    return pwrite64(fd, bytes, length, at);
}

ssize_t writev(int fd, const struct iovec *parts, int count) {
    look_up();
    return write_fails(fd) ? -1 : true_writev(fd, parts, count);
}

ssize_t pwritev64(int fd, const struct iovec *parts, int count, off64_t at) {
    look_up();
    return write_fails(fd) ? -1 : true_pwritev(fd, parts, count, at);
}

ssize_t pwritev(int fd, const struct iovec *parts, int count, off_t at) {
    return pwritev64(fd, parts, count, at);
}

/* Files of /proc and /sys are regular too, but lie on no disk. */
static void before_read(int fd) {
    struct stat what;
    if (told && told->reads_hang && is_suffering_file(fd) && fstat(fd, &what) == 0 && what.st_blocks > 0) hang_while(&told->reads_hang);
}

ssize_t read(int fd, void *bytes, size_t length) {
    look_up();
    before_read(fd);
    return true_read(fd, bytes, length);
}

ssize_t pread64(int fd, void *bytes, size_t length, off64_t at) {
    look_up();
    before_read(fd);
    return true_pread(fd, bytes, length, at);
}

ssize_t pread(int fd, void *bytes, size_t length, off_t at) {
    return pread64(fd, bytes, length, at);
}
