/* /bin/sh of the busybox image. Debian's busybox sh drops variables whose names are not shell identifiers ("data-1"), which the
   ConfigMap and Secret tests print, so bash runs when there is one. Otherwise busybox runs: a test expects its error messages. */
#include <ctype.h>
#include <unistd.h>

extern char **environ;

int main(int argc, char **argv) {
	(void)argc;
	const char *shell = "/bin/busybox";
	for (char **variable = environ; *variable; variable++)
		for (char *c = *variable; *c && *c != '='; c++)
			if (*c != '_' && !isalnum((unsigned char)*c)) shell = "/bin/bash";
	execv(shell, argv);
	return 127;
}
