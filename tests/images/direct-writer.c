/* Writes as InnoDB does: a page of a rarely used table with asynchronous direct I/O, and only after its completion a checkpoint.
 *
 * The first start creates the tables with pages of "o". Once /go exists, it overwrites one after another with "n". /data/checkpoint
 * has the number of finished tables. */
#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <linux/aio_abi.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

#define TABLES 1000

static _Alignas(4096) char page[4096];

static long require(long result, const char *what) {
    if (result < 0) err(1, "%s", what);
    return result;
}

static int open_table(int number, int flags) {
    char path[40];
    snprintf(path, sizeof path, "/data/table-%d", number);
    return require(open(path, O_WRONLY | flags, 0600), path);
}

static void write_checkpoint(int file, int finished) {
    require(lseek(file, 0, SEEK_SET), "lseek");
    require(dprintf(file, "%d\n", finished), "dprintf");
    require(fdatasync(file), "fdatasync");
}

static void overwrite_table(aio_context_t context, int number) {
    int table = open_table(number, O_DIRECT);
    struct iocb request = {.aio_fildes = table, .aio_lio_opcode = IOCB_CMD_PWRITE, .aio_nbytes = sizeof page};
    struct iocb *requests[] = {&request};
    struct io_event event;
    request.aio_buf = (uintptr_t)page;
    require(syscall(SYS_io_submit, context, 1, requests), "io_submit");
    /* A freeze interrupts the wait. */
    while (syscall(SYS_io_getevents, context, 1, 1, &event, NULL) < 1) continue;
    require(event.res, "the write");
    require(fdatasync(table), "fdatasync");
    close(table);
}

int main(void) {
    if (access("/data/checkpoint", F_OK) == 0) return pause();
    memset(page, 'o', sizeof page);
    for (int number = 0; number < TABLES; number++) {
        int table = open_table(number, O_CREAT);
        require(write(table, page, sizeof page), "write");
        close(table);
    }
    int checkpoint = require(open("/data/checkpoint", O_WRONLY | O_CREAT, 0600), "open");
    require(syncfs(checkpoint), "syncfs");
    write_checkpoint(checkpoint, 0);
    while (access("/go", F_OK) != 0) usleep(50000);

    aio_context_t context = 0;
    require(syscall(SYS_io_setup, 1, &context), "io_setup");
    memset(page, 'n', sizeof page);
    for (int number = 0; number < TABLES; number++) {
        overwrite_table(context, number);
        write_checkpoint(checkpoint, number + 1);
    }
    return pause();
}
