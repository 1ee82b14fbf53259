/* The program of the pause image: reaps children and exits on SIGINT or SIGTERM. */
#include <signal.h>
#include <sys/wait.h>
#include <unistd.h>

static void stop(int number) {
	(void)number;
	_exit(0);
}

static void reap(int number) {
	(void)number;
	while (waitpid(-1, 0, WNOHANG) > 0) {}
}

int main(void) {
	struct sigaction action = {0};
	action.sa_handler = stop;
	sigaction(SIGINT, &action, 0);
	sigaction(SIGTERM, &action, 0);
	action.sa_handler = reap;
	action.sa_flags = SA_NOCLDSTOP;
	sigaction(SIGCHLD, &action, 0);
	for (;;) pause();
}
