//! The second process of `ultrakv doctor --gpu`, which plays an inference engine.
//!
//! Its standard input is a Unix socket, on which it reads one byte for each command and sends its descriptor. It replies with lines of
//! JSON on its standard output.

use std::io::{BufRead as _, BufReader, IoSlice, IoSliceMut, Lines, Read as _, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::{Child, ChildStdout, Command, Stdio};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags,
};
use ultrakv_gpu::{Gpu, HANDLE_BYTES, Import, Unavailable};

use super::{BYTES, Outcome, SMALL_BYTES, in_pieces, pattern};
use crate::exit::Failure;
use crate::output;

type Reply = Result<Vec<u8>, String>;

/// How an engine shares its pages.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sharing {
    Handle,
    Descriptor,
}

/// The running process, which is killed on drop.
pub(super) struct Engine {
    process: Child,
    socket: UnixStream,
    replies: Option<Lines<BufReader<ChildStdout>>>,
}

impl Engine {
    /// Starts the process, and maps its pages, which have the first pattern.
    pub(super) async fn start(gpu: &Gpu, sharing: Sharing) -> Outcome<(Self, Import)> {
        let (socket, input) = UnixStream::pair()?;
        let mut process = Command::new(std::env::current_exe()?)
            .args(["doctor", "--gpu-engine", &gpu.info().ordinal.to_string()])
            .stdin(OwnedFd::from(input))
            .stdout(Stdio::piped())
            .spawn()?;
        let replies = process
            .stdout
            .take()
            .map(|output| BufReader::new(output).lines());
        let mut engine = Self {
            process,
            socket,
            replies,
        };
        let handle = engine.call(u8::from(sharing == Sharing::Descriptor))?;
        let pages = match sharing {
            Sharing::Handle => {
                gpu.import(
                    <[u8; HANDLE_BYTES]>::try_from(handle).map_err(|_| "a malformed handle")?,
                )
                .await?
            }
            Sharing::Descriptor => {
                let allocation = (engine.receive_descriptor()?, BYTES.into());
                let mut imports = gpu.import_descriptors(vec![allocation]).await?;
                imports.pop().ok_or("nothing was mapped")?
            }
        };
        Ok((engine, pages))
    }

    pub(super) fn has_second_pattern(&mut self) -> Outcome<bool> {
        Ok(self.call(0)? == [u8::from(true)])
    }

    fn call(&mut self, command: u8) -> Outcome<Vec<u8>> {
        // A process that has failed at its start has still printed why.
        let _ended = self.socket.write_all(&[command]);
        let line = self
            .replies
            .as_mut()
            .and_then(Iterator::next)
            .ok_or("the second process ended")??;
        let reply: Reply = serde_json::from_str(&line)?;
        Ok(reply.map_err(|error| format!("in the second process: {error}"))?)
    }

    fn receive_descriptor(&self) -> Outcome<OwnedFd> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        rustix::net::recvmsg(
            &self.socket,
            &mut [IoSliceMut::new(&mut [0])],
            &mut control,
            RecvFlags::CMSG_CLOEXEC,
        )?;
        let descriptor = control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
            _ => None,
        });
        Ok(descriptor.ok_or("the second process sent no descriptor")?)
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        drop((self.process.kill(), self.process.wait()));
    }
}

/// The second process: exports GPU pages at its first command, and verifies their contents at its second.
pub(in crate::command::doctor) async fn run_mock_engine(ordinal: u32) -> Result<(), Failure> {
    reply(&play(ordinal).await.map_err(|error| error.to_string()))
}

async fn play(ordinal: u32) -> Outcome<Vec<u8>> {
    let wants_descriptor = read_command()? == u8::from(true);
    let info = ultrakv_gpu::discover()?
        .into_iter()
        .find(|it| it.ordinal == ordinal);
    let gpu = Gpu::open(info.ok_or(Unavailable::NoDevice)?, 0, true).await?;
    let (pages, handle) = if wants_descriptor {
        let (pages, descriptor) = gpu.export_descriptor(BYTES.into()).await?;
        send_descriptor(&descriptor)?;
        (pages, Vec::new())
    } else {
        let (pages, handle) = gpu.export(BYTES.into()).await?;
        (pages, handle.to_vec())
    };
    gpu.upload(vec![pattern(1).into()], in_pieces(&pages, BYTES)?)
        .await?;
    reply(&Ok(handle)).map_err(|_| "cannot print the handle")?;
    read_command()?;
    let is_intact = gpu.download(in_pieces(&pages, SMALL_BYTES)?).await? == pattern(2);
    Ok(vec![u8::from(is_intact)])
}

fn read_command() -> Outcome<u8> {
    let mut command = [0];
    std::io::stdin().read_exact(&mut command)?;
    let [command] = command;
    Ok(command)
}

fn reply(reply: &Reply) -> Result<(), Failure> {
    output::data(&serde_json::json!(reply).to_string())
}

fn send_descriptor(descriptor: &OwnedFd) -> Outcome<()> {
    let descriptors = [descriptor.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&descriptors));
    rustix::net::sendmsg(
        std::io::stdin(),
        &[IoSlice::new(&[0])],
        &mut control,
        SendFlags::empty(),
    )?;
    Ok(())
}
