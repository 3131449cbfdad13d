#!/bin/bash
# Builds the root disk, kernels and initial RAM disks of a Debian release in the current directory,
# and a sysroot with its C library. Must run as root: `build.sh 11|12|13`.
set -euo pipefail
trap 'rm -rf root initramfs' EXIT

# The packages are only unpacked, which is several times faster than configuring them.
packages=(
    linux-image-amd64 busybox-static kmod libc6-dev python3
    base-files bash coreutils dash diffutils findutils grep libc-bin mount sed util-linux
)
case $1 in
11) suite=bullseye ;;
12)
    suite=bookworm
    packages+=(linux-image-6.12-amd64 openssh-server nfs-kernel-server docker.io apparmor)
    packages+=(fasttree python3-pip-whl dpkg)
    ;;
13) suite=trixie ;;
esac
mmdebstrap --quiet --mode=root --variant=extract --include="${packages[*]}" $suite root

for directory in {,usr/}lib/x86_64-linux-gnu lib64 usr/include usr/lib/linux; do
    [[ -d root/$directory ]] || continue
    mkdir -p sysroot/$directory
    cp -al root/$directory/* sysroot/$directory
done
# An absolute link would lead the linker to the host's library.
find sysroot -lname '/*' -printf 'sysroot%l %p\n' | xargs -rn2 ln -sfr

# Prints the ELF file in a bzImage, whose header has its offset and length (see the x86 boot
# protocol). An emulated guest would spend half of its boot time decompressing it.
unpack_kernel() {
    local start=$((($(od -An -tu1 -j0x1f1 -N1 "$1") + 1) * 512)) offset length
    read -r offset length < <(od -An -tu4 -j0x248 -N8 "$1")
    head -c $((start + offset + length - 4)) "$1" | tail -c $((length - 4)) | zstdcat
}

for release in $(ls root/lib/modules); do
    series=$(cut -d. -f1,2 <<<"$release")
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

mkdir -p root/etc/ssh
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
