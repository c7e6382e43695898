/* Preloaded into a node. Syncs of files with one of PARTS in their path wait for as long as
   FOLDER/gate is locked, and add that path to FOLDER/waiting. */
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/file.h>
#include <sys/syscall.h>
#include <unistd.h>

static int is_gated(const char *path) {
    const char *parts[] = {PARTS};
    for (size_t i = 0; i < sizeof parts / sizeof *parts; i++) {
        if (strstr(path, parts[i])) {
            return 1;
        }
    }
    return 0;
}

static void pass_gate(int fd) {
    char link[32], path[4096] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    if (readlink(link, path, sizeof path - 1) < 0 || !is_gated(path)) {
        return;
    }
    int gate = open(FOLDER "/gate", O_RDONLY | O_CLOEXEC);
    if (flock(gate, LOCK_SH | LOCK_NB) != 0) {
        int waiting = open(FOLDER "/waiting", O_WRONLY | O_APPEND | O_CREAT | O_CLOEXEC, 0600);
        dprintf(waiting, "%s\n", path);
        close(waiting);
        flock(gate, LOCK_SH);
    }
    close(gate);
}

int fsync(int fd) {
    pass_gate(fd);
    return syscall(SYS_fsync, fd);
}

int fdatasync(int fd) {
    pass_gate(fd);
    return syscall(SYS_fdatasync, fd);
}
