/* A preloaded library that refuses to send several UDP packets in one call (generic segmentation offload). Linux before
 * 6.11 does that on an interface without checksum offload, such as a VPN's. A refusal creates the file REFUSED_FILE. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/udp.h>
#include <stdbool.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <unistd.h>

static bool is_segmented(struct msghdr *message) {
    for (struct cmsghdr *option = CMSG_FIRSTHDR(message); option; option = CMSG_NXTHDR(message, option))
        if (option->cmsg_level == SOL_UDP && option->cmsg_type == UDP_SEGMENT)
            return message->msg_iov[0].iov_len > *(uint16_t *)CMSG_DATA(option);
    return false;
}

ssize_t sendmsg(int socket, const struct msghdr *message, int flags) {
    if (is_segmented((struct msghdr *)message)) {
        close(creat(getenv("REFUSED_FILE"), 0600));
        errno = EIO;
        return -1;
    }
    ssize_t (*real)(int, const struct msghdr *, int) = dlsym(RTLD_NEXT, "sendmsg");
    return real(socket, message, flags);
}
