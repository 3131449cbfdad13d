/* UDP and netlink sockets keep their addresses, queues, options and filters. */
#include "socket.h"
#include <linux/filter.h>
#include <linux/netlink.h>

static int receiver, sender, shut, netlink;
static struct address gone_name, netlink_name;

static void create(void) {
    receiver = server(SOCK_DGRAM, inet("0.0.0.0", 0));
    struct address name = inet("127.0.0.1", name_of(receiver).v4.sin_port);
    int gone = client(SOCK_DGRAM, name);
    sender = client(SOCK_DGRAM, name), gone_name = name_of(gone);
    shutdown(shut = client(SOCK_DGRAM, name), SHUT_WR);
    CHECK(put(sender, "first") && put(gone, "second"));
    struct ip_mreq group = {{inet_addr("239.1.2.3")}, name.v4.sin_addr};
    CHECK(setsockopt(gone, SOL_IP, IP_ADD_MEMBERSHIP, &group, sizeof group) == 0);
    expect_refusal("multicast");
    close(gone);

    /* The filter keeps the header and two bytes. */
    struct sock_fprog filter = {1, &(struct sock_filter)BPF_STMT(BPF_RET | BPF_K, 10)};
    CHECK(setsockopt(receiver, SOL_SOCKET, SO_ATTACH_FILTER, &filter, sizeof filter) == 0);
    /* A filter does not hide a membership. */
    CHECK(setsockopt(receiver, SOL_IP, IP_ADD_MEMBERSHIP, &group, sizeof group) == 0);
    expect_refusal("multicast");
    CHECK(setsockopt(receiver, SOL_IP, IP_DROP_MEMBERSHIP, &group, sizeof group) == 0);
    set_option(receiver, SOL_SOCKET, SO_RCVBUF, 30000);
    set_option(sender, SOL_IP, IP_TTL, 9);

    struct address any = {.v6 = {AF_NETLINK}, .length = sizeof(struct sockaddr_nl)};
    netlink_name = name_of(netlink = server(SOCK_DGRAM, any));
    struct nlmsghdr message = {sizeof message, NLMSG_NOOP, NLM_F_REQUEST | NLM_F_ACK};
    CHECK(send(netlink, &message, sizeof message, 0) > 0);
    expect_refusal("netlink");
    CHECK(recv(netlink, &message, sizeof message, 0) > 0);
}

static void verify_once(void) {
    CHECK(got_from(receiver, "first", name_of(sender)) && got_from(receiver, "second", gone_name));
    CHECK(put(sender, "third") && got(receiver, "th") && !put(shut, "x") && errno == EPIPE);
    CHECK(option(receiver, SOL_SOCKET, SO_RCVBUF) == 60000 && option(sender, SOL_IP, IP_TTL) == 9);
    CHECK(same(name_of(netlink), netlink_name));
}
