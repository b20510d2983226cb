//! `tools rooms SIP LOCAL CALLS SIZE`: the participants of the conference benchmark.
//!
//! It calls `sip:roomN@SIP` from the address LOCAL, SIZE times for each N, and prints `ready`. All
//! send quiet noise, and the first of each room a loud frame twice a second. For each line of input
//! it prints the delays with which the others have received those frames, as JSON.

use std::collections::HashMap;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use callring::tools::phone::{AckRule, Phone};
use callring_webhooks::audio::pcm::from_ulaw;

use crate::stream_load::{FRAME_MS, Measurement, Outcome, audio_address, packet};

const PULSE_FRAMES: u64 = 25;
const LOUD: u8 = 0x80;

struct Load {
    rtp: UdpSocket,
    ports: Vec<SocketAddr>,
    size: usize,
    /// The room behind each of the server's ports, and the last pulse that has come from it.
    listeners: HashMap<SocketAddr, (usize, u64)>,
    /// When each room's last pulse was sent.
    pulses: Vec<u64>,
}

impl Load {
    fn send(&mut self, ms: u64, measurement: &mut Measurement) -> Outcome<()> {
        let frame = ms / FRAME_MS;
        let due = self.ports.iter().enumerate().skip((ms % FRAME_MS) as usize);
        for (number, to) in due.step_by(FRAME_MS as usize) {
            let room = number / self.size;
            let mut packet = packet(frame, number as u64);
            for (at, sample) in packet[12..].iter_mut().enumerate() {
                *sample = [0xfe, 0x7d, 0xfd, 0x7e][(at * 7 + number + frame as usize) % 4];
            }

            if number % self.size == 0 && (frame + room as u64).is_multiple_of(PULSE_FRAMES) {
                packet[12..].fill(LOUD);
                self.pulses[room] = measurement.on_sent(self.size as u64 - 1);
            }
            self.rtp.send_to(&packet, to)?;
        }
        Ok(())
    }

    fn receive(&mut self, measurement: &mut Measurement) {
        let mut packet = [0; 172];
        while let Ok((_, source)) = self.rtp.recv_from(&mut packet) {
            let is_loud = packet[12..]
                .iter()
                .step_by(8)
                .any(|sample| from_ulaw(*sample) > 16_000);
            if !is_loud {
                continue;
            }
            let Some((room, last_pulse)) = self.listeners.get_mut(&source) else {
                continue;
            };

            let pulse = self.pulses[*room];
            if *last_pulse != pulse {
                *last_pulse = pulse;
                measurement.on_received(pulse);
            }
        }
    }
}

pub(crate) fn main() -> Outcome<()> {
    let arguments = Vec::from_iter(std::env::args().skip(2));
    let [sip, local, calls, size] = &*arguments else {
        return Err("usage: tools rooms SIP LOCAL CALLS SIZE".into());
    };
    let local = SocketAddr::new(local.parse()?, 0);
    let calls: usize = calls.parse()?;
    let size: usize = size.parse()?;

    let phone = Phone::bind(local)?;
    let rtp = UdpSocket::bind(local)?;
    phone.set_rtp_port(rtp.local_addr()?.port());
    rtp.set_nonblocking(true)?;
    rustix::net::sockopt::set_socket_recv_buffer_size(&rtp, 4 << 20)?;

    let mut ports = Vec::new();
    for number in 0..calls {
        let (call, invite) = phone.invite_uri(
            &format!("sip:room{}@{sip}", number / size),
            sip.parse()?,
            AckRule::Same,
        );
        let response = phone.wait_final(invite, Duration::from_secs(30));
        response
            .filter(|response| response.status == 200)
            .ok_or("a call was not answered")?;
        ports.push(audio_address(&phone.call(call).description)?);
    }

    let listeners = ports
        .iter()
        .enumerate()
        .map(|(number, port)| (*port, (number / size, 0)))
        .collect();
    let mut load = Load {
        rtp,
        ports,
        size,
        listeners,
        pulses: vec![0; calls.div_ceil(size)],
    };

    Measurement::run(|due, measurement| {
        for ms in due {
            load.send(ms, measurement)?;
        }
        load.receive(measurement);
        Ok(())
    })
}
