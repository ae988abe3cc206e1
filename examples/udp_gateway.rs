//! A UDP gateway: it receives datagrams directly into the ring's slots, parses them in one stage and handles
//! them in the next. An empty datagram stops it. For the demonstration, it sends orders to itself.

use std::net::UdpSocket;
use std::{io, thread, time::Duration};

use disruptor_pipeline::{BoxError, TryPublishError, disruptor};

/// A slot of the ring: a datagram, and the price and quantity in it.
struct Order {
    datagram: [u8; 64],
    length: usize,
    parsed: Option<(u64, u64)>,
}

fn parse(datagram: &[u8]) -> Option<(u64, u64)> {
    let (price, quantity) = str::from_utf8(datagram).ok()?.split_once(' ')?;
    Some((price.parse().ok()?, quantity.parse().ok()?))
}

fn main() -> Result<(), BoxError> {
    let socket = UdpSocket::bind("127.0.0.1:0")?;
    socket.set_read_timeout(Some(Duration::from_secs(30)))?; // UDP may lose the end, too
    let (client, gateway) = (UdpSocket::bind("127.0.0.1:0")?, socket.local_addr()?);
    thread::spawn(move || -> io::Result<usize> {
        for price in 1..=100 {
            client.send_to(format!("{price} 5").as_bytes(), gateway)?;
        }
        client.send_to(b"", gateway)
    });

    let (mut handled, mut malformed, mut dropped) = (0, 0, 0);
    let pipeline = disruptor! {
        event: Order = Order { datagram: [0; 64], length: 0, parsed: None };
        ring: 1024;
        parse(&datagram, &length, &mut parsed) = |bytes, length, parsed| *parsed = parse(&bytes[..*length]);
        handle(&parsed) = |parsed| if parsed.is_some() { handled += 1 } else { malformed += 1 };
        < parse -> handle >
    };
    let (received, _) = pipeline.run(|producer| -> Result<(), BoxError> {
        // Wait for a datagram before trying to claim a slot. A datagram is then dropped only if the ring is
        // full when it arrives.
        while socket.peek(&mut [0])? > 0 {
            match producer.try_publish(|order| order.length = socket.recv(&mut order.datagram).unwrap_or(0)) {
                Err(TryPublishError::Full) => {
                    socket.recv(&mut [0])?;
                    dropped += 1;
                }
                published => _ = published?,
            }
        }
        Ok(())
    })?;
    received?;
    println!("{handled} orders handled, {malformed} malformed, {dropped} dropped because the ring was full");
    Ok(())
}
