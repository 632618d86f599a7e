// Makes the FAULT_AT-th change of the disk by the process FAULT_IN fail with ENOSPC, or with FAULT_KILLS kills the process there.
// Changes count from the first whose target contains FAULT_FROM. The file `fault` shows that it has happened.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>

static int fails(const char *target) {
    static _Atomic int changes;
    if (strcmp(program_invocation_short_name, getenv("FAULT_IN"))) return 0;
    if (!changes && !strstr(target, getenv("FAULT_FROM"))) return 0;
    if (++changes != atoi(getenv("FAULT_AT"))) return 0;

    creat("fault", 0600);
    if (*getenv("FAULT_KILLS")) raise(SIGKILL);
    errno = ENOSPC;
    return 1;
}

#define CALL(name, target, ...) (fails(target) ? -1 : ((__typeof__(&name))dlsym(RTLD_NEXT, #name))(__VA_ARGS__))

int fsync(int file) { return CALL(fsync, "", file); }
int mkdir(const char *path, mode_t mode) { return CALL(mkdir, path, path, mode); }
int rename(const char *from, const char *to) { return CALL(rename, to, from, to); }
int unlinkat(int dir, const char *path, int flags) { return CALL(unlinkat, path, dir, path, flags); }
int linkat(int a, const char *from, int b, const char *to, int flags) { return CALL(linkat, to, a, from, b, to, flags); }
