// Appends numbered records to /data/log, and notes each one in /acks, outside the guest, once fsync has returned.
// A record is "NUMBER WRITER", where WRITER is the time of this process's start. A note is "NUMBER BEGIN END", in nanoseconds.
#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

// It divides a block, so a crash leaves no half of a record.
constexpr int RECORD_BYTES = 32;
constexpr int INTERVAL_MICROSECONDS = 100'000;

static long long now() {
	struct timespec time;
	clock_gettime(CLOCK_REALTIME, &time);
	return time.tv_sec * 1'000'000'000LL + time.tv_nsec;
}

int main() {
	long long writer = now();
	char *path;
	if (asprintf(&path, "/acks/%lld_%s", writer, getenv("HOSTNAME")) < 0) err(1, "failed to allocate");
	int acks = open(path, O_WRONLY | O_CREAT | O_EXCL, 0644);
	if (acks < 0) err(1, "failed to create %s", path);
	int log = open("/data/log", O_WRONLY | O_CREAT, 0644);
	if (log < 0) err(1, "failed to open the log");
	if (fsync(open("/data", O_RDONLY)) != 0) err(1, "failed to sync the folder");

	for (long long number = lseek(log, 0, SEEK_END) / RECORD_BYTES;; number++) {
		char record[2 * RECORD_BYTES];
		snprintf(record, sizeof record, "%010lld %020lld\n", number, writer);
		long long begin = now();
		if (pwrite(log, record, RECORD_BYTES, number * RECORD_BYTES) != RECORD_BYTES) err(1, "failed to write");
		if (fsync(log) != 0) err(1, "failed to sync");
		if (dprintf(acks, "%lld %lld %lld\n", number, begin, now()) < 0) err(1, "failed to note the record");
		usleep(INTERVAL_MICROSECONDS);
	}
}
