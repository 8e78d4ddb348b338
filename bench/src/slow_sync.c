// slow-sync MILLISECONDS COMMAND...
//
// Becomes the command, and leaves a child behind that delays every fsync and fdatasync of the command and its descendants.
// Any number of syncs can wait at once: one thread queues them in a pipe, and another releases each when it is due.
#include <errno.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <pthread.h>
#include <signal.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

struct waiting {
    __u64 id;
    struct timespec due;
};

static int listener, queue[2];

static _Noreturn void fail(const char *action) {
    perror(action);
    exit(1);
}

static void *release_syncs(void *unused) {
    struct waiting next;
    while (read(queue[0], &next, sizeof next) == sizeof next) {
        clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &next.due, NULL);
        struct seccomp_notif_resp response = {.id = next.id, .flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE};
        // This fails if the caller was killed meanwhile.
        ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &response);
    }
    fail("slow-sync: reading the queue");
}

static _Noreturn void queue_syncs(long delay_ms) {
    pthread_t thread;
    if (pipe(queue) || (errno = pthread_create(&thread, NULL, release_syncs, NULL))) fail("slow-sync: starting a thread");
    for (;;) {
        struct seccomp_notif call = {0};
        if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &call)) {
            if (errno == EINTR || errno == ENOENT) continue;
            fail("slow-sync: receiving a sync");
        }
        struct waiting next = {.id = call.id};
        clock_gettime(CLOCK_MONOTONIC, &next.due);
        long ns = next.due.tv_nsec + delay_ms * 1000000;
        next.due.tv_sec += ns / 1000000000;
        next.due.tv_nsec = ns % 1000000000;
        if (write(queue[1], &next, sizeof next) != sizeof next) fail("slow-sync: queueing a sync");
    }
}

int main(int argc, char **argv) {
    if (argc < 3) return fputs("usage: slow-sync MILLISECONDS COMMAND...\n", stderr), 2;
    struct sock_filter rules[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fsync, 2, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fdatasync, 1, 0),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
    };
    struct sock_fprog filter = {sizeof rules / sizeof *rules, rules};
    // Without the second flag, the signals of Go's scheduler would restart a waiting sync, and etcd would wait twice.
    int flags = SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0);
    listener = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &filter);
    if (listener < 0) fail("slow-sync: installing a seccomp filter, which needs Linux 5.19");

    pid_t command = getpid(), child = fork();
    if (child < 0) fail("slow-sync: fork");
    if (child > 0) {
        execvp(argv[2], argv + 2);
        fail(argv[2]);
    }
    // The child lives exactly as long as the command, which may still sync after an interrupt.
    signal(SIGINT, SIG_IGN);
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    if (getppid() == command) queue_syncs(atol(argv[1]));
}
