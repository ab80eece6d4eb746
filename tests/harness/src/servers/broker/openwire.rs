//! A minimal OpenWire version 1 client, because ActiveMQ cannot delete queues over STOMP. See
//! <https://activemq.apache.org/openwire-version-2-specification>.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

const WIRE_FORMAT_INFO: u8 = 1;
const CONNECTION_INFO: u8 = 3;
const DESTINATION_INFO: u8 = 8;
const RESPONSE: u8 = 30;
const EXCEPTION_RESPONSE: u8 = 31;
const QUEUE_TYPE: u8 = 100;
const CONNECTION_ID: u8 = 120;
const REMOVE_OPERATION: u8 = 1;
/// Precedes a string or an object that is present.
const NOT_NULL: u8 = 1;

/// Deletes the queue `name`, without `/queue/`.
pub(super) fn delete_queue(broker: SocketAddr, name: &str) -> io::Result<()> {
    let mut stream = TcpStream::connect(broker)?;
    // The version is 1, and there are no options.
    write_command(&mut stream, &[&[WIRE_FORMAT_INFO], b"ActiveMQ", &1_u32.to_be_bytes(), &[0]])?;

    let connection = [&[NOT_NULL, CONNECTION_ID][..], &encode_string("delete")].concat();
    let id = encode_string("delete");
    let login = encode_string(super::LOGIN);
    let passcode = encode_string(super::PASSCODE);
    // The three zeros mean: no broker path, not a master connector, not manageable.
    send_request(&mut stream, CONNECTION_INFO, &[&connection, &id, &passcode, &login, &[0, 0, 0]])?;

    let no_timeout_and_no_path = [0; 9];
    let queue =
        [&[NOT_NULL, QUEUE_TYPE][..], &encode_string(name), &[REMOVE_OPERATION], &no_timeout_and_no_path]
            .concat();
    send_request(&mut stream, DESTINATION_INFO, &[&connection, &queue])
}

/// Sends a command, and waits for its response.
fn send_request(stream: &mut TcpStream, command: u8, fields: &[&[u8]]) -> io::Result<()> {
    let command_id = u32::from(command).to_be_bytes();
    let response_required = [1];
    let header = [&[command][..], &command_id, &response_required];
    write_command(stream, &[&header, fields].concat())?;

    loop {
        let response = read_command(stream)?;
        match response.first() {
            Some(&RESPONSE) => return Ok(()),
            Some(&EXCEPTION_RESPONSE) => {
                return Err(io::Error::other(String::from_utf8_lossy(&response).into_owned()));
            }
            _ => {}
        }
    }
}

fn write_command(stream: &mut TcpStream, fields: &[&[u8]]) -> io::Result<()> {
    let command = fields.concat();
    let length = u32::try_from(command.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes()[..], &command].concat())
}

fn read_command(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut command = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut command)?;
    Ok(command)
}

/// Encodes a non-null string.
fn encode_string(text: &str) -> Vec<u8> {
    let length = u16::try_from(text.len()).expect("a short text");
    [&[NOT_NULL][..], &length.to_be_bytes(), text.as_bytes()].concat()
}
