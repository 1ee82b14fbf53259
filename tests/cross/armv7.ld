/* glibc passes the number of a system call to __libc_do_syscall in the register that the linker's long-branch veneers overwrite.
   All of glibc therefore has to stay within the 16 MiB that a Thumb branch reaches. */
SECTIONS { .glibc : { *libc.a:*(.text .text.* __libc_freeres_fn) } } INSERT AFTER .text;
