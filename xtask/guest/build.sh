#!/bin/bash
# Builds the guests' root disk, kernels and initial RAM disks in the current directory.
# Must run as root.
set -euo pipefail
trap 'rm -rf root initramfs' EXIT

# The packages are only unpacked, which is several times faster than configuring them.
packages=(
    linux-image-amd64 linux-image-6.12-amd64 busybox-static kmod
    base-files bash coreutils dash diffutils findutils grep libc-bin mount sed util-linux
    openssh-server nfs-kernel-server docker.io apparmor fasttree python3 python3-pip-whl dpkg
)
mmdebstrap --quiet --mode=root --variant=extract --include="${packages[*]}" bookworm root

# Prints the ELF file in a bzImage, whose header has its offset and length (see the x86 boot
# protocol). An emulated guest would spend half of its boot time decompressing it.
unpack_kernel() {
    local start=$((($(od -An -tu1 -j0x1f1 -N1 "$1") + 1) * 512)) offset length
    read -r offset length < <(od -An -tu4 -j0x248 -N8 "$1")
    head -c $((start + offset + length - 4)) "$1" | tail -c $((length - 4)) | zstdcat
}

for series in 6.1 6.12; do
    release=$(basename root/lib/modules/$series.*)
    unpack_kernel "root/boot/vmlinuz-$release" >"vmlinux-$series"
    rm -r "root/lib/modules/$release"/kernel/{sound,drivers/{gpu,media,net/{ethernet,wireless}}}
    depmod --basedir root "$release"
    mkdir -p initramfs/{dev,root}
    cp root/bin/busybox initramfs
    {
        echo '#!/busybox sh'
        modprobe --dirname root --set-version "$release" --show-depends \
            --all virtio_pci virtio_blk crc32c_generic ext4 |
            awk '$1 == "insmod" && !seen[$2]++ { print $2 }' | while read -r module; do
                name=$(basename "$module" .xz)
                zstdcat "$module" >"initramfs/$name"
                echo "/busybox insmod /$name"
            done
        echo '/busybox mount -t devtmpfs dev /dev && /busybox mount -t ext4 /dev/vda /root'
        echo '/busybox mount -t ext4 -o ro /dev/vdb /root/usr/local/bin'
        # A process in a chroot could not create user namespaces.
        echo 'exec /busybox switch_root /root /usr/local/bin/init'
    } >initramfs/init
    chmod +x initramfs/init
    (cd initramfs && find . | ./busybox cpio -o -H newc) >"initrd-$series"
    rm -r initramfs
done

for applet in $(root/bin/busybox --list); do
    PATH=root/bin:root/sbin:root/usr/bin:root/usr/sbin type -P "$applet" >/dev/null ||
        ln -sf /bin/busybox "root/usr/bin/$applet"
done
mkdir -p root/{usr/local/bin,home/user/.ssh,export,nfs,var/lib/nfs/v4recovery}
printf '%s\n' root:*:0:0::/root:/bin/bash user:*:1000:1000::/home/user:/bin/bash \
    {sshd:*:100,_rpc:*:101,statd:*:102,nobody:*:65534}:65534::/run:/bin/false >root/etc/passwd
printf '%s\n' root:x:0: user:x:1000: nogroup:x:65534: >root/etc/group
{
    echo 127.0.0.1 localhost
    for number in {1..9}; do echo "10.79.0.$number node$number"; done
} >root/etc/hosts
echo '/export 10.79.0.0/24(rw,no_subtree_check,fsid=1)' >root/etc/exports
ln -sfn /run root/var/run

# The guests can reach only each other, so one key serves as host key and user key.
ssh-keygen -q -t ed25519 -N '' -f root/etc/ssh/ssh_host_ed25519_key
cp root/etc/ssh/ssh_host_ed25519_key root/home/user/.ssh/id_ed25519
cp root/etc/ssh/ssh_host_ed25519_key.pub root/home/user/.ssh/authorized_keys
echo "* $(cat root/etc/ssh/ssh_host_ed25519_key.pub)" >root/etc/ssh/ssh_known_hosts
# The default key exchange takes seconds under emulation.
echo 'KexAlgorithms curve25519-sha256' >root/etc/ssh/sshd_config
chown -R 1000:1000 root/{home/user,export}
ldconfig -r root

mkfs.ext4 -q -F -d root root.img 6G
