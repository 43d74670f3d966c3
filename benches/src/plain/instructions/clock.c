// A library for LD_PRELOAD that lets another process hold and advance this one's clocks. See clock.rs.
//
// The file in BENCH_CLOCK has one 64-bit number: 0 while the clocks run, or else the time of CLOCK_MONOTONIC in
// nanoseconds. Timeouts follow that time. Callgrind does not count the functions whose names begin with `held_wait`.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define SECOND INT64_C(1000000000)
#define MILLISECOND (SECOND / 1000)

// How often a waiting thread looks at the time.
static const struct timespec SLICE = {0, 2 * MILLISECOND};

// No two readings are equal, as with a real clock. Otherwise openraft would wait for a microsecond to pass.
static const int64_t READING = 1001;

static const int64_t RUNNING = 0;
static const volatile int64_t *held = &RUNNING;
static _Atomic int64_t last_reading;
static _Atomic int64_t last_cpu_time;
static int64_t realtime_ahead, boottime_ahead;
static long (*real_syscall)(long, ...);

static int64_t nanoseconds(const struct timespec *time) { return time->tv_sec * SECOND + time->tv_nsec; }

static int64_t real(clockid_t clock) {
    struct timespec time;
    real_syscall(SYS_clock_gettime, clock, &time);
    return nanoseconds(&time);
}

static int64_t now(void) {
    int64_t time = *held, last = last_reading;
    return time == RUNNING ? real(CLOCK_MONOTONIC) : time > last ? time : last;
}

static int64_t reading(void) { return last_reading = now() + READING; }

// The process uses no CPU time while the clocks are held. Otherwise it would seem to saturate its core, and would
// profile its partitions from a moment on that depends on the machine.
static int64_t cpu_time(void) {
    if (*held == RUNNING) last_cpu_time = real(CLOCK_PROCESS_CPUTIME_ID);
    return last_cpu_time;
}

// Other libraries may read a clock before the constructor has run.
__attribute__((constructor)) static void start(void) {
    if (real_syscall) return;
    real_syscall = (long (*)(long, ...))dlsym(RTLD_NEXT, "syscall");
    realtime_ahead = real(CLOCK_REALTIME) - real(CLOCK_MONOTONIC);
    boottime_ahead = real(CLOCK_BOOTTIME) - real(CLOCK_MONOTONIC);
    int file = open(getenv("BENCH_CLOCK"), O_RDONLY | O_CLOEXEC);
    held = mmap(NULL, sizeof *held, PROT_READ, MAP_SHARED, file, 0);
    if (held == MAP_FAILED) abort();
    close(file);
}

int clock_gettime(clockid_t clock, struct timespec *out) {
    if (!real_syscall) start();
    int64_t time;
    switch (clock) {
    case CLOCK_MONOTONIC: time = reading(); break;
    case CLOCK_BOOTTIME: time = reading() + boottime_ahead; break;
    case CLOCK_REALTIME: time = reading() + realtime_ahead; break;
    case CLOCK_PROCESS_CPUTIME_ID: time = cpu_time(); break;
    default: return real_syscall(SYS_clock_gettime, clock, out);
    }
    *out = (struct timespec){time / SECOND, time % SECOND};
    return 0;
}

__attribute__((noinline)) int held_wait_epoll(int epoll, struct epoll_event *events, int most, int64_t until) {
    int ready;
    do ready = epoll_pwait(epoll, events, most, SLICE.tv_nsec / MILLISECOND, NULL);
    while (ready == 0 && now() < until);
    return ready;
}

int epoll_wait(int epoll, struct epoll_event *events, int most, int ms) {
    if (ms <= 0) return epoll_pwait(epoll, events, most, ms, NULL);
    return held_wait_epoll(epoll, events, most, now() + ms * MILLISECOND);
}

__attribute__((noinline)) int held_wait_sleep(int64_t until) {
    while (now() < until) real_syscall(SYS_clock_nanosleep, CLOCK_MONOTONIC, 0, &SLICE, NULL);
    return 0;
}

int nanosleep(const struct timespec *time, struct timespec *left) {
    (void)left;
    return held_wait_sleep(now() + nanoseconds(time));
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time, struct timespec *left) {
    struct timespec origin = {0};
    if (flags & TIMER_ABSTIME) clock_gettime(clock, &origin);
    (void)left;
    return held_wait_sleep(now() + nanoseconds(time) - nanoseconds(&origin));
}

__attribute__((noinline)) long held_wait_futex(long address, long flags, long expected, int64_t until) {
    long result;
    do result = real_syscall(SYS_futex, address, FUTEX_WAIT | flags, expected, &SLICE);
    while (result < 0 && errno == ETIMEDOUT && now() < until);
    return result;
}

// Rust's locks and condition variables wait through this function.
long syscall(long number, ...) {
    if (!real_syscall) start();
    long word[6];
    va_list words;
    va_start(words, number);
    for (int at = 0; at < 6; at++) word[at] = va_arg(words, long);
    va_end(words);
    int operation = word[1] & FUTEX_CMD_MASK;
    if (number == SYS_futex && (operation == FUTEX_WAIT || operation == FUTEX_WAIT_BITSET) && word[3]) {
        int64_t until = nanoseconds((const struct timespec *)word[3]) + (operation == FUTEX_WAIT ? now() : 0);
        return held_wait_futex(word[0], word[1] & FUTEX_PRIVATE_FLAG, word[2], until);
    }
    return real_syscall(number, word[0], word[1], word[2], word[3], word[4], word[5]);
}
