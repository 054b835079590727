//! Requests `/healthz` over several connections at once, and prints the responses per second.

use std::error::Error;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [address, connections, seconds] = arguments.as_slice() else {
        return Err("usage: load ADDRESS CONNECTIONS SECONDS".into());
    };
    let duration = Duration::from_secs_f64(seconds.parse()?);
    let mut connections = (0..connections.parse()?)
        .map(|_| TcpStream::connect(address))
        .collect::<Result<Vec<_>, _>>()?;
    let mut answers = 0_u32;
    let mut answer = [0; 4096];
    let start = Instant::now();
    while start.elapsed() < duration {
        for connection in &mut connections {
            connection.write_all(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
        }
        for connection in &mut connections {
            // One read is enough, because the servers under test send this short response at once.
            let length = connection.read(&mut answer)?;
            if !answer[..length].starts_with(b"HTTP/1.1 200 ") {
                return Err(String::from_utf8_lossy(&answer[..length]).into());
            }
            answers += 1;
        }
    }
    println!("{}", f64::from(answers) / start.elapsed().as_secs_f64());
    Ok(())
}
