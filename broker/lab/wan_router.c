/* The packet router of the emulated wide-area network (wan.py).
 *
 * Usage: wan_router TUN_FD STATE_FD SEED [OWN_ADDRESS...]
 *
 * Reads IPv4 packets from a TUN device and writes them back when they are due. A host is the last byte of its address.
 * For the line of one host (line.py), its own addresses are host 1 and all others are host 0.
 * A packet passes, in this order: the sender's uplink, partitions, random loss, the receiver's firewall, the delay of
 * both hosts, and the receiver's downlink. Settings and counters are in memory shared with wan_router.py.
 * With segmentation offload, a packet can stand for many segments. They are delayed or dropped together.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <poll.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

#define HOSTS 256
#define MAX_PACKET_BYTES 65536
#define UDP_HEADER_BYTES 8
#define MAX_IN_FLIGHT (1 << 18) /* further packets are counted as overruns */
#define MAX_READS_PER_TICK 512
#define TICK_SECONDS 0.001 /* waking once per tick, not once per packet, keeps the router cheap */
#define FIREWALL_STATE_SECONDS 30.0

enum { FIREWALL_OPEN, FIREWALL_STATEFUL, FIREWALL_SERVERS_ONLY };

/* These three structures must match HostLink, Counters and RouterState in wan_router.py. */
typedef struct {
    double delay, jitter, loss, up_rate, down_rate, queue; /* seconds, a probability, bytes per second */
    int64_t partition, firewall, uplink, server;
} Link;

typedef struct {
    uint64_t sent_bytes, sent_packets, received_bytes, received_packets, queue_drops, lost, blocked;
    uint64_t bytes_to[HOSTS];
} Counters;

typedef struct {
    Link links[HOSTS];
    Counters counters[HOSTS];
    uint64_t overruns;
    uint64_t offload; /* whether an Offload precedes each packet; set before the router starts */
} State;

/* struct virtio_net_hdr of linux/virtio_net.h. */
typedef struct {
    uint8_t flags, gso_type;
    uint16_t hdr_len, gso_size, csum_start, csum_offset;
} Offload;

typedef struct {
    double due;
    uint64_t serial; /* keeps packets with the same due time in order */
    int to, passed_downlink;
    int size;   /* on the line */
    int length; /* of data */
    unsigned char data[];
} Packet;

static State *state;
static in_addr_t own[HOSTS];
static int own_count;
static double uplink_busy_until[HOSTS], downlink_busy_until[HOSTS];
static double last_due[HOSTS][HOSTS], firewall_open_until[HOSTS][HOSTS]; /* [from][to] */

/* Packets in flight: a binary min-heap by due time. */
static Packet *heap[MAX_IN_FLIGHT];
static int in_flight;

static int earlier(const Packet *a, const Packet *b) {
    return a->due != b->due ? a->due < b->due : a->serial < b->serial;
}

static void heap_push(Packet *packet) {
    static uint64_t next_serial;
    packet->serial = next_serial++;
    int slot = in_flight++;
    while (slot > 0 && earlier(packet, heap[(slot - 1) / 2])) {
        heap[slot] = heap[(slot - 1) / 2];
        slot = (slot - 1) / 2;
    }
    heap[slot] = packet;
}

static Packet *heap_pop(void) {
    Packet *first = heap[0], *moved = heap[--in_flight];
    int slot = 0;
    for (int child = 1; child < in_flight; child = 2 * slot + 1) {
        if (child + 1 < in_flight && earlier(heap[child + 1], heap[child])) child++;
        if (!earlier(heap[child], moved)) break;
        heap[slot] = heap[child];
        slot = child;
    }
    heap[slot] = moved;
    return first;
}

static double monotonic(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static struct timespec duration(double seconds) {
    if (seconds < 0) seconds = 0;
    return (struct timespec){.tv_sec = (time_t)seconds, .tv_nsec = (seconds - (time_t)seconds) * 1e9};
}

/* Queues a packet that reaches a rate-limited link at *time, and advances *time to when it has been transmitted.
 * Returns 0 if the queue already holds more than `queue` seconds of traffic. */
static int enqueue(double *busy_until, double rate, double queue, int size, double *time) {
    if (rate <= 0) return 1;
    if (*busy_until > *time + queue) return 0;
    if (*busy_until < *time) *busy_until = *time;
    *time = *busy_until += size / rate;
    return 1;
}

static int firewall_admits(int from, int to, double now) {
    switch (state->links[to].firewall) {
    case FIREWALL_STATEFUL: return now < firewall_open_until[from][to];
    case FIREWALL_SERVERS_ONLY: return state->links[from].server != 0;
    default: return 1;
    }
}

/* Takes a packet from its sender to the receiver's downlink and advances *time. Returns 0 if it is dropped. */
static int cross_network(int from, int to, int size, double *time) {
    const Link *sender = &state->links[from], *receiver = &state->links[to];
    const int uplink = sender->uplink % HOSTS;
    const double now = *time;
    Counters *counters = &state->counters[from];

    if (!enqueue(&uplink_busy_until[uplink], state->links[uplink].up_rate, state->links[uplink].queue, size, time)) {
        counters->queue_drops++;
        return 0;
    }
    counters->sent_bytes += size;
    counters->sent_packets++;
    counters->bytes_to[to] += size;
    firewall_open_until[to][from] = now + FIREWALL_STATE_SECONDS;

    if (sender->partition != receiver->partition || !firewall_admits(from, to, now)) {
        counters->blocked++;
        return 0;
    }
    if (drand48() < sender->loss || drand48() < receiver->loss) {
        counters->lost++;
        return 0;
    }
    *time += sender->delay + receiver->delay + drand48() * (sender->jitter + receiver->jitter);
    if (*time < last_due[from][to]) *time = last_due[from][to]; /* jitter must not reorder packets */
    last_due[from][to] = *time;
    return 1;
}

static int host_of(const unsigned char *address) {
    for (int n = 0; n < own_count; n++)
        if (!memcmp(address, &own[n], sizeof own[n])) return 1;
    return own_count ? 0 : address[3];
}

/* Returns the bytes that an offloaded packet takes on a line, where each of its segments has IP and TCP or UDP headers. */
static int segmented_size(const unsigned char *data, int length) {
    Offload offload;
    memcpy(&offload, data, sizeof offload);
    const unsigned char *ip = data + sizeof offload;
    const int size = length - sizeof offload;
    if (!offload.gso_size) return size;
    const int ip_header = 4 * (ip[0] & 15);
    const int headers = ip_header + (ip[9] == IPPROTO_TCP ? 4 * (ip[ip_header + 12] >> 4) : UDP_HEADER_BYTES);
    const int further_segments = (size - headers - 1) / offload.gso_size;
    return size + further_segments * headers;
}

/* Linux gives the segments of one UDP write wrong checksums if it translates their address and the device has no
 * offload. A real NAT router is another machine, and has no such fault. In IPv4, a checksum of 0 means none. */
static void clear_udp_checksum(unsigned char *ip, int length) {
    const int ip_header = 4 * (ip[0] & 15);
    const int is_later_fragment = (ip[6] & 31) || ip[7];
    if (ip[9] != IPPROTO_UDP || is_later_fragment || length < ip_header + UDP_HEADER_BYTES) return;
    memset(ip + ip_header + UDP_HEADER_BYTES - 2, 0, 2);
}

static void route(const unsigned char *data, int length, double now) {
    const int prefix = state->offload ? sizeof(Offload) : 0;
    const unsigned char *ip = data + prefix;
    if (length < prefix + 20 || ip[0] >> 4 != 4) return; /* not IPv4 */
    const int size = state->offload ? segmented_size(data, length) : length;
    const int from = host_of(ip + 12), to = host_of(ip + 16);
    const int same_site = state->links[from].uplink == state->links[to].uplink;
    double due = now;
    if (!same_site && !cross_network(from, to, size, &due)) return;

    Packet *packet = in_flight < MAX_IN_FLIGHT ? malloc(sizeof(Packet) + length) : NULL;
    if (!packet) {
        state->overruns++;
        return;
    }
    *packet = (Packet){.due = due, .to = to, .size = size, .length = length, .passed_downlink = same_site};
    memcpy(packet->data, data, length);
    if (!state->offload) clear_udp_checksum(packet->data, length);
    heap_push(packet);
}

static void deliver_due_packets(int tun, double now) {
    while (in_flight && heap[0]->due <= now) {
        Packet *packet = heap_pop();
        const Link *link = &state->links[packet->to];
        Counters *counters = &state->counters[packet->to];
        if (!packet->passed_downlink && link->down_rate > 0) {
            packet->passed_downlink = 1;
            if (enqueue(&downlink_busy_until[packet->to], link->down_rate, link->queue, packet->size, &packet->due)) {
                heap_push(packet);
                continue;
            }
            counters->queue_drops++;
        } else {
            counters->received_bytes += packet->size;
            counters->received_packets++;
            if (write(tun, packet->data, packet->length) < 0) state->overruns++;
        }
        free(packet);
    }
}

int main(int argc, char **argv) {
    if (argc < 4 || argc > 4 + HOSTS) {
        fprintf(stderr, "usage: %s TUN_FD STATE_FD SEED [OWN_ADDRESS...]\n", argv[0]);
        return 2;
    }
    const int tun = atoi(argv[1]);
    state = mmap(NULL, sizeof(State), PROT_READ | PROT_WRITE, MAP_SHARED, atoi(argv[2]), 0);
    if (state == MAP_FAILED) {
        perror("mapping the shared state");
        return 1;
    }
    srand48(atol(argv[3]));
    for (; own_count < argc - 4; own_count++) own[own_count] = inet_addr(argv[4 + own_count]);

    for (;;) {
        unsigned char data[sizeof(Offload) + MAX_PACKET_BYTES];
        const double now = monotonic();
        int reads = 0;
        for (ssize_t size; reads < MAX_READS_PER_TICK; reads++) {
            if ((size = read(tun, data, sizeof data)) < 0) break;
            route(data, size, now);
        }
        if (reads < MAX_READS_PER_TICK && errno != EAGAIN && errno != EINTR) {
            perror("reading the TUN device");
            return 1;
        }
        deliver_due_packets(tun, monotonic());
        if (reads == MAX_READS_PER_TICK) continue;

        const struct timespec rest_of_tick = duration(now + TICK_SECONDS - monotonic());
        nanosleep(&rest_of_tick, NULL);
        const struct timespec until_due = duration(in_flight ? heap[0]->due - monotonic() : 0);
        struct pollfd readable = {.fd = tun, .events = POLLIN};
        ppoll(&readable, 1, in_flight ? &until_due : NULL, NULL);
    }
}
