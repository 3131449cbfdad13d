//! An Ethernet switch over Unix datagram sockets, which keeps the guests' traffic off the host's
//! network.

use std::io;
use std::net::Shutdown;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::time::Duration;

/// The highest guest number. The last byte of a guest's MAC address is its number.
const PORTS: u8 = 9;

/// Forwards frames until it is dropped.
pub(super) struct Switch(UnixDatagram);

impl Switch {
    /// Starts a switch whose sockets are in `dir`.
    pub(super) fn start(dir: &Path) -> io::Result<Self> {
        let socket = UnixDatagram::bind(dir.join("switch"))?;
        // A guest that does not receive, because it is booting, must not stall the others.
        socket.set_write_timeout(Some(Duration::from_millis(100)))?;
        let (switch, dir) = (Self(socket.try_clone()?), dir.to_owned());
        std::thread::spawn(move || {
            let mut frame = [0; 2048];
            while let Ok(length @ 1..) = socket.recv(&mut frame) {
                let (is_multicast, destination, source) = (frame[0] & 1 == 1, frame[5], frame[11]);
                for port in 1..=PORTS {
                    if port != source && (is_multicast || port == destination) {
                        // Frames for a guest without power are lost silently.
                        let _ = socket.send_to(&frame[..length], dir.join(format!("port{port}")));
                    }
                }
            }
        });
        Ok(switch)
    }

    /// Returns the arguments that connect guest `number`. QEMU must run in the switch's directory.
    pub(super) fn qemu_arguments(number: u8) -> String {
        format!(
            "-netdev dgram,id=lan,local.type=unix,local.path=port{number},remote.type=unix,\
             remote.path=switch -device virtio-net,netdev=lan,romfile=,mac=02:00:00:00:00:0{number}"
        )
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        let _ = self.0.shutdown(Shutdown::Both);
    }
}
