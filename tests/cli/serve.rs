//! `annals serve` for Kafka's clients: its options, and its file of settings.

use crate::errors::refused;
use crate::process::{on, run};
use crate::support::TempDir;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Stdio};

struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn with_len(len: &[u8], content: &[u8]) -> Vec<u8> {
    let bytes = (content.len() as u32).to_be_bytes();
    [&bytes[4 - len.len()..], content].concat()
}

/// Sends a request of version 1, and returns the response without its header.
fn call(stream: &mut TcpStream, key: u8, body: &[u8]) -> Vec<u8> {
    let request = [&[0, key, 0, 1, 0, 0, 0, 0, 0, 0], body].concat();
    stream.write_all(&with_len(&[0; 4], &request)).unwrap();
    let mut length = [0; 4];
    stream.read_exact(&mut length).unwrap();
    let mut response = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut response).unwrap();
    response.split_off(4)
}

/// The example in the documentation is the file of this test.
#[test]
fn the_documented_file_gives_settings_and_rights() {
    let dir = TempDir::new();
    let page = include_str!("../../docs/server.md");
    let file = page.split("```toml").nth(1).unwrap().split("```").next();
    // The test has no certificates, and needs free ports.
    let parts = file.unwrap().split("\n\n");
    let kept = parts.filter(|part| !part.contains("tls]") && !part.starts_with("metrics"));
    fs::write(dir.join("kafka.toml"), Vec::from_iter(kept).join("\n")).unwrap();
    fs::write(dir.join("operator.password"), "from a file\n").unwrap();
    let data = dir.join("data");
    let serve = format!("serve --config {}", dir.join("kafka.toml").display());
    refused("server settings", run(&data, &serve));

    let mut command = on(&data, &format!("{serve} --kafka 127.0.0.1:0"));
    let mut server = Server(
        command
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap(),
    );
    let mut line = String::new();
    let mut output = BufReader::new(server.0.stdout.take().unwrap());
    output.read_line(&mut line).unwrap();
    let address = line.trim().trim_start_matches("kafka://");
    for (login, topics) in [
        ("\0shop\0change me", ["shop.carts", "orders", "shopping"]),
        ("\0operator\0from a file", ["any"; 3]),
    ] {
        let mut stream = TcpStream::connect(address).unwrap();
        call(&mut stream, 17, &with_len(&[0; 2], b"PLAIN"));
        let response = call(&mut stream, 36, &with_len(&[0; 4], login.as_bytes()));
        assert_eq!(response[..2], [0, 0]);
        for topic in topics {
            // Metadata creates the topic, if the user may.
            let body = [vec![0, 0, 0, 1], with_len(&[0; 2], topic.as_bytes())].concat();
            let response = call(&mut stream, 3, &body);
            assert!(String::from_utf8_lossy(&response).contains("kafka.example.com"));
        }
    }
    let viewer = annals::Broker::open_read_only(&data).unwrap();
    let mut topics = viewer.topics().unwrap();
    topics.retain(|name| name != "__kafka_owners");
    assert_eq!(topics, ["any", "shop.carts"]);
    assert_eq!(viewer.topic("any").unwrap().partition_count(), 4);
    let other = dir.join("other");
    refused("address", run(&other, &format!("serve --kafka {address}")));
}

#[test]
fn a_mistake_in_the_file_is_named_and_changes_nothing() {
    let dir = TempDir::new();
    let (data, path) = (dir.join("data"), dir.join("kafka.toml"));
    for (text, expected) in [
        ("\nlisen = 'x'", "line 2: unknown field `lisen`"),
        ("[users.a]\npassword = hunter2", "line 2"),
        (
            "[users.a]\npassword = 'hunter2'\npassword_file = 'a'",
            "users.a: expected either password",
        ),
        ("[users.a]\nadmin = true", "nobody can log in"),
        (
            "http = '127.0.0.1:0'\n[users.a]\npassword = 'hunter2'",
            "the console needs a user",
        ),
        ("[broker]\ndisk_bytes_max = 'much'", "line 2"),
        ("[users.a]\nread = ['*.logs']", "only at its end"),
        (
            "[topic_defaults]\nretention = 'soon'",
            "topic_defaults.retention",
        ),
        ("[topic_defaults]\ncolour = 1", "topic_defaults.colour"),
        ("[limits]\nidle_max = '5'", "line 2"),
        ("[tls]\ncertificate = 'none.pem'\nkey = 'k'", "none.pem"),
    ] {
        fs::write(&path, text).unwrap();
        let serve = format!("serve --config {}", path.display());
        let output = on(&data, &serve).output().unwrap();
        let message = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{message}");
        assert!(message.contains(expected), "{message}");
        assert!(!message.contains("hunter2") && !data.exists(), "{message}");
    }
}
