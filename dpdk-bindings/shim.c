/* Wrappers for libdpdk's static inline functions, which Rust cannot declare, and flat structs with the few fields that
 * Plimsoll needs. src/lib.rs documents them. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <link.h>
#include <net/if.h>
#include <netpacket/packet.h>
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/types.h>
#include <unistd.h>

#include <rte_alarm.h>
#include <rte_eal.h>
#include <rte_errno.h>
#include <rte_ethdev.h>
#include <rte_flow.h>
#include <rte_interrupts.h>
#include <rte_lcore.h>
#include <rte_log.h>
#include <rte_mbuf.h>
#include <rte_ring.h>

struct plimsoll_port_info {
    char driver[32];
    uint8_t mac[6];
    uint16_t queues_max;
    uint16_t mtu_max;
    uint16_t rx_ring_max;
    uint16_t tx_ring_max;
    int32_t socket;
    uint8_t tx_checksums;
    uint8_t rx_checksums;
};

struct plimsoll_port_counters {
    uint64_t missed;
    uint64_t errors_in;
    uint64_t no_memory;
    uint64_t errors_out;
};

struct plimsoll_flow_rule {
    uint8_t address[4];
    uint16_t vlan;
    uint16_t udp_port;
    uint16_t queue;
};

typedef void (*plimsoll_sink)(int level, const char *line, size_t len_bytes);

static ssize_t log_write(void *cookie, const char *text, size_t len_bytes)
{
    plimsoll_sink sink;
    memcpy(&sink, &cookie, sizeof sink);
    sink(rte_log_cur_msg_loglevel(), text, len_bytes);
    return (ssize_t)len_bytes;
}

int plimsoll_dpdk_log_to(plimsoll_sink sink)
{
    void *cookie;
    memcpy(&cookie, &sink, sizeof cookie);
    cookie_io_functions_t functions = {.write = log_write};
    FILE *stream = fopencookie(cookie, "w", functions);
    if (stream == NULL)
        return -errno;
    return rte_openlog_stream(stream);
}

int plimsoll_dpdk_log_level(const char *pattern, uint32_t level)
{
    return rte_log_set_level_pattern(pattern, level);
}

int plimsoll_dpdk_errno(void)
{
    return rte_errno;
}

int plimsoll_dpdk_thread_known(void)
{
    return rte_lcore_id() != LCORE_ID_ANY;
}

#define TX_CHECKSUMS (RTE_ETH_TX_OFFLOAD_IPV4_CKSUM | RTE_ETH_TX_OFFLOAD_UDP_CKSUM)
#define RX_CHECKSUMS (RTE_ETH_RX_OFFLOAD_IPV4_CKSUM | RTE_ETH_RX_OFFLOAD_UDP_CKSUM)

int plimsoll_dpdk_port_info(uint16_t port, struct plimsoll_port_info *out)
{
    struct rte_eth_dev_info info;
    struct rte_ether_addr mac;
    int ret = rte_eth_dev_info_get(port, &info);
    if (ret == 0)
        ret = rte_eth_macaddr_get(port, &mac);
    if (ret != 0)
        return ret;
    memset(out, 0, sizeof *out);
    snprintf(out->driver, sizeof out->driver, "%s", info.driver_name == NULL ? "" : info.driver_name);
    memcpy(out->mac, mac.addr_bytes, sizeof out->mac);
    out->queues_max = RTE_MIN(info.max_rx_queues, info.max_tx_queues);
    out->mtu_max = info.max_mtu;
    uint32_t overhead = RTE_ETHER_HDR_LEN + RTE_ETHER_CRC_LEN;
    if (info.max_rx_pktlen > overhead && info.max_rx_pktlen - overhead < out->mtu_max)
        out->mtu_max = info.max_rx_pktlen - overhead;
    out->rx_ring_max = info.rx_desc_lim.nb_max;
    out->tx_ring_max = info.tx_desc_lim.nb_max;
    out->socket = rte_eth_dev_socket_id(port);
    out->tx_checksums = (info.tx_offload_capa & TX_CHECKSUMS) == TX_CHECKSUMS;
    out->rx_checksums = (info.rx_offload_capa & RX_CHECKSUMS) == RX_CHECKSUMS;
    return 0;
}

uint32_t plimsoll_dpdk_port_interface(uint16_t port, char name[IF_NAMESIZE])
{
    struct rte_eth_dev_info info;
    if (rte_eth_dev_info_get(port, &info) != 0 || info.if_index == 0 || if_indextoname(info.if_index, name) == NULL)
        return 0;
    return info.if_index;
}

int plimsoll_dpdk_port_isolate(uint16_t port)
{
    struct rte_flow_error error;
    return rte_flow_isolate(port, 1, &error);
}

/* A socket for one protocol gets copies: the kernel still handles each packet. Frames arrive without their VLAN tag. */
int plimsoll_dpdk_arp_socket(const char *interface)
{
    struct sockaddr_ll at = {.sll_family = AF_PACKET, .sll_protocol = rte_cpu_to_be_16(RTE_ETHER_TYPE_ARP)};
    at.sll_ifindex = (int)if_nametoindex(interface);
    if (at.sll_ifindex == 0)
        return -errno;
    int descriptor = socket(AF_PACKET, SOCK_RAW | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    if (descriptor < 0)
        return -errno;
    if (bind(descriptor, (struct sockaddr *)&at, sizeof at) == 0)
        return descriptor;
    int ret = -errno;
    close(descriptor);
    return ret;
}

int plimsoll_dpdk_port_configure(uint16_t port, uint16_t queues, uint16_t mtu, int tx_checksums, int rx_checksums)
{
    struct rte_eth_conf conf;
    memset(&conf, 0, sizeof conf);
    conf.rxmode.mq_mode = RTE_ETH_MQ_RX_NONE;
    conf.rxmode.mtu = mtu;
    conf.rxmode.offloads = rx_checksums ? RX_CHECKSUMS : 0;
    conf.txmode.mq_mode = RTE_ETH_MQ_TX_NONE;
    conf.txmode.offloads = tx_checksums ? TX_CHECKSUMS : 0;
    return rte_eth_dev_configure(port, queues, queues, &conf);
}

static int find_timers(struct dl_phdr_info *library, size_t, void *path)
{
    if (strstr(library->dlpi_name, "/librte_timer.so") == NULL)
        return 0;
    *(const char **)path = library->dlpi_name;
    return 1;
}

/* A driver that sets timers loads their library. Other machines may lack it, so the shim does not link it. */
void plimsoll_dpdk_run_timers(void)
{
    static int (*manage)(void);
    const char *path = NULL;
    if (manage == NULL && dl_iterate_phdr(find_timers, &path) != 0) {
        void *library = dlopen(path, RTLD_NOW | RTLD_NOLOAD);
        void *function = library == NULL ? NULL : dlsym(library, "rte_timer_manage");
        memcpy(&manage, &function, sizeof manage);
    }
    if (manage != NULL && rte_lcore_id() != LCORE_ID_ANY)
        (void)manage();
}

int plimsoll_dpdk_port_keep_address(uint16_t port, const uint8_t *mac)
{
    struct rte_ether_addr found;
    int ret = rte_eth_macaddr_get(port, &found);
    if (ret != 0 || memcmp(found.addr_bytes, mac, RTE_ETHER_ADDR_LEN) == 0)
        return ret;
    memcpy(found.addr_bytes, mac, RTE_ETHER_ADDR_LEN);
    return rte_eth_dev_default_mac_addr_set(port, &found);
}

static int on_reset(uint16_t port, enum rte_eth_event_type event, void *sink, void *result)
{
    (void)event;
    (void)result;
    (*(void (**)(uint16_t))sink)(port);
    return 0;
}

int plimsoll_dpdk_port_report_resets(uint16_t port, void (*const *sink)(uint16_t))
{
    return rte_eth_dev_callback_register(port, RTE_ETH_EVENT_INTR_RESET, on_reset, (void *)sink);
}

/* Virtual functions and virtio filter VLANs whether or not the offload is on. A port without a filter passes all. */
int plimsoll_dpdk_port_join_vlan(uint16_t port, uint16_t vlan)
{
    struct rte_eth_dev_info info;
    int ret = rte_eth_dev_info_get(port, &info);
    if (ret != 0 || (info.rx_offload_capa & RTE_ETH_RX_OFFLOAD_VLAN_FILTER) == 0)
        return ret;
    ret = rte_eth_dev_set_vlan_offload(port, RTE_ETH_VLAN_FILTER_OFFLOAD);
    return ret != 0 ? ret : rte_eth_dev_vlan_filter(port, vlan, 1);
}

int plimsoll_dpdk_queue_setup_on(uint16_t port, uint16_t queue, uint16_t *rx_ring, uint16_t *tx_ring,
                                 struct rte_mempool *pool, int socket)
{
    int ret = rte_eth_dev_adjust_nb_rx_tx_desc(port, rx_ring, tx_ring);
    if (ret == 0)
        ret = rte_eth_rx_queue_setup(port, queue, *rx_ring, socket, NULL, pool);
    if (ret == 0)
        ret = rte_eth_tx_queue_setup(port, queue, *tx_ring, socket, NULL);
    return ret;
}

int plimsoll_dpdk_queue_setup(uint16_t port, uint16_t queue, uint16_t *rx_ring, uint16_t *tx_ring,
                              struct rte_mempool *pool)
{
    return plimsoll_dpdk_queue_setup_on(port, queue, rx_ring, tx_ring, pool, rte_eth_dev_socket_id(port));
}

struct stop {
    uint16_t port;
    int ret;
    int done;
};

static void stop_now(void *argument)
{
    struct stop *stop = argument;
    stop->ret = rte_eth_dev_stop(stop->port);
    __atomic_store_n(&stop->done, 1, __ATOMIC_RELEASE);
}

/* When a peer disconnects, the memif driver frees the connection on the interrupt thread without a lock. A stop on
 * another thread could free it too. If the interrupt thread does not respond within five seconds, the port is stopped
 * on this thread. */
int plimsoll_dpdk_port_stop_in_turn(uint16_t port)
{
    struct stop stop = { .port = port, .ret = 0, .done = 0 };
    if (rte_thread_is_intr() || rte_eal_alarm_set(1, stop_now, &stop) != 0)
        return rte_eth_dev_stop(port);
    for (int waits = 0; !__atomic_load_n(&stop.done, __ATOMIC_ACQUIRE); waits++) {
        if (waits == 100000 && rte_eal_alarm_cancel(stop_now, &stop) > 0)
            return rte_eth_dev_stop(port);
        usleep(50);
    }
    return stop.ret;
}

int plimsoll_dpdk_link_up(uint16_t port)
{
    struct rte_eth_link link;
    memset(&link, 0, sizeof link);
    int ret = rte_eth_link_get_nowait(port, &link);
    return ret != 0 ? ret : link.link_status == RTE_ETH_LINK_UP;
}

int plimsoll_dpdk_port_counters(uint16_t port, struct plimsoll_port_counters *out)
{
    struct rte_eth_stats stats;
    int ret = rte_eth_stats_get(port, &stats);
    if (ret != 0)
        return ret;
    out->missed = stats.imissed;
    out->errors_in = stats.ierrors;
    out->no_memory = stats.rx_nombuf;
    out->errors_out = stats.oerrors;
    return 0;
}

int plimsoll_dpdk_rule_add(uint16_t port, const struct plimsoll_flow_rule *rule, char *why, size_t why_bytes)
{
    struct rte_flow_attr attributes = {.ingress = 1};
    struct rte_flow_item_vlan vlan = {.hdr.vlan_tci = rte_cpu_to_be_16(rule->vlan)};
    struct rte_flow_item_vlan vlan_mask = {.hdr.vlan_tci = RTE_BE16(0x0fff)};
    struct rte_flow_item_ipv4 ip = {.hdr.dst_addr = 0};
    struct rte_flow_item_ipv4 ip_mask = {.hdr.dst_addr = RTE_BE32(0xffffffff)};
    struct rte_flow_item_udp udp = {.hdr.dst_port = rte_cpu_to_be_16(rule->udp_port)};
    struct rte_flow_item_udp udp_mask = {.hdr.dst_port = RTE_BE16(0xffff)};
    memcpy(&ip.hdr.dst_addr, rule->address, sizeof rule->address);
    struct rte_flow_item pattern[5] = {{.type = RTE_FLOW_ITEM_TYPE_ETH}};
    struct rte_flow_item *next = &pattern[1];
    if (rule->vlan != 0)
        *next++ = (struct rte_flow_item){.type = RTE_FLOW_ITEM_TYPE_VLAN, .spec = &vlan, .mask = &vlan_mask};
    if (ip.hdr.dst_addr != 0)
        *next++ = (struct rte_flow_item){.type = RTE_FLOW_ITEM_TYPE_IPV4, .spec = &ip, .mask = &ip_mask};
    else
        *next++ = (struct rte_flow_item){.type = RTE_FLOW_ITEM_TYPE_IPV4};
    *next++ = (struct rte_flow_item){.type = RTE_FLOW_ITEM_TYPE_UDP, .spec = &udp, .mask = &udp_mask};
    *next = (struct rte_flow_item){.type = RTE_FLOW_ITEM_TYPE_END};
    struct rte_flow_action_queue to = {.index = rule->queue};
    struct rte_flow_action actions[] = {
        {.type = RTE_FLOW_ACTION_TYPE_QUEUE, .conf = &to},
        {.type = RTE_FLOW_ACTION_TYPE_END},
    };
    struct rte_flow_error error = {.message = NULL};
    int ret = rte_flow_validate(port, &attributes, pattern, actions, &error);
    if (ret == 0 && rte_flow_create(port, &attributes, pattern, actions, &error) == NULL)
        ret = rte_errno == 0 ? -EINVAL : -rte_errno;
    if (ret != 0 && why_bytes > 0)
        snprintf(why, why_bytes, "%s", error.message == NULL ? rte_strerror(-ret) : error.message);
    return ret;
}

int plimsoll_dpdk_steer(uint16_t port, uint16_t udp_port, uint16_t queue, char *why, size_t why_bytes)
{
    struct plimsoll_flow_rule rule = {.udp_port = udp_port, .queue = queue};
    return plimsoll_dpdk_rule_add(port, &rule, why, why_bytes);
}

int plimsoll_dpdk_rules_remove(uint16_t port)
{
    struct rte_flow_error error;
    return rte_flow_flush(port, &error);
}

uint16_t plimsoll_dpdk_rx_burst(uint16_t port, uint16_t queue, struct rte_mbuf **into, uint16_t count)
{
    return rte_eth_rx_burst(port, queue, into, count);
}

uint16_t plimsoll_dpdk_tx_burst(uint16_t port, uint16_t queue, struct rte_mbuf **from, uint16_t count)
{
    return rte_eth_tx_burst(port, queue, from, count);
}

struct rte_mempool *plimsoll_dpdk_pool_create(const char *name, uint32_t count, uint32_t cached, uint16_t frame_bytes,
                                              int socket)
{
    return rte_pktmbuf_pool_create(name, count, cached, 0, RTE_PKTMBUF_HEADROOM + frame_bytes, socket);
}

int plimsoll_dpdk_pool_socket(const struct rte_mempool *pool)
{
    return rte_eal_has_hugepages() ? pool->mz->socket_id : -1;
}

struct rte_mbuf *plimsoll_dpdk_mbuf_alloc(struct rte_mempool *pool)
{
    return rte_pktmbuf_alloc(pool);
}

void plimsoll_dpdk_mbuf_free(struct rte_mbuf *mbuf)
{
    rte_pktmbuf_free(mbuf);
}

uint8_t *plimsoll_dpdk_mbuf_append(struct rte_mbuf *mbuf, uint16_t len_bytes)
{
    return (uint8_t *)rte_pktmbuf_append(mbuf, len_bytes);
}

const uint8_t *plimsoll_dpdk_mbuf_data(const struct rte_mbuf *mbuf, uint16_t *len_bytes, int *whole)
{
    *len_bytes = rte_pktmbuf_data_len(mbuf);
    *whole = mbuf->nb_segs == 1;
    return rte_pktmbuf_mtod(mbuf, const uint8_t *);
}

uint16_t plimsoll_dpdk_mbuf_port(const struct rte_mbuf *mbuf)
{
    return mbuf->port;
}

void plimsoll_dpdk_mbuf_set_port(struct rte_mbuf *mbuf, uint16_t port)
{
    mbuf->port = port;
}

uint16_t plimsoll_dpdk_mbuf_stripped_vlan(const struct rte_mbuf *mbuf)
{
    return mbuf->ol_flags & RTE_MBUF_F_RX_VLAN_STRIPPED ? mbuf->vlan_tci & 0x0fff : 0;
}

/* If neither bit of a checksum is set, the port has not checked it. */
int plimsoll_dpdk_mbuf_checksums(const struct rte_mbuf *mbuf)
{
    uint64_t ip = mbuf->ol_flags & RTE_MBUF_F_RX_IP_CKSUM_MASK;
    uint64_t udp = mbuf->ol_flags & RTE_MBUF_F_RX_L4_CKSUM_MASK;
    int flags = 0;
    if (ip == RTE_MBUF_F_RX_IP_CKSUM_GOOD)
        flags |= 1;
    if (ip == RTE_MBUF_F_RX_IP_CKSUM_BAD)
        flags |= 2;
    if (udp == RTE_MBUF_F_RX_L4_CKSUM_GOOD)
        flags |= 4;
    if (udp == RTE_MBUF_F_RX_L4_CKSUM_BAD)
        flags |= 8;
    return flags;
}

/* The UDP checksum field must contain the checksum of the pseudo header. */
void plimsoll_dpdk_mbuf_offload(struct rte_mbuf *mbuf, uint16_t ethernet_bytes, uint16_t ip_bytes)
{
    mbuf->l2_len = ethernet_bytes;
    mbuf->l3_len = ip_bytes;
    mbuf->ol_flags |= RTE_MBUF_F_TX_IPV4 | RTE_MBUF_F_TX_IP_CKSUM | RTE_MBUF_F_TX_UDP_CKSUM;
}

struct rte_ring *plimsoll_dpdk_ring_create(const char *name, uint32_t count, int socket)
{
    return rte_ring_create(name, count, socket, RING_F_SC_DEQ | RING_F_EXACT_SZ);
}

int plimsoll_dpdk_ring_enqueue(struct rte_ring *ring, struct rte_mbuf *mbuf)
{
    return rte_ring_mp_enqueue(ring, mbuf);
}

uint32_t plimsoll_dpdk_ring_dequeue(struct rte_ring *ring, struct rte_mbuf **into, uint32_t count)
{
    return rte_ring_sc_dequeue_burst(ring, (void **)into, count, NULL);
}
