//! The session of one Redis client. Commands run in windows: groups that share one admission check and one socket write.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::http::StatusCode;
use bytes::Bytes;
use tokio::sync::SemaphorePermit;
use ultrakv_base::to_u64;
use ultrakv_cluster::entry::EntrySlots;
use ultrakv_gateway_core::auth::Verb;
use ultrakv_gateway_core::gate::{Account, Admitted, Credential};
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gateway_core::server::{Client, Transport};
use ultrakv_wire::resp::Frame;

use super::batch::{self, Batch};
use super::command::{self, Access, Command, Keys};
use super::connection::Connection;
use super::error::{failed, refused_command, unsupported, value_too_large};
use super::memory::{Budget, until_scarce};
use super::service::{CallPermits, Service};
use super::transaction::{self, Queue, Watched};
use super::{
    Outcome, Reply, Scope, Shared, blocks, executor, info, keyspace, owner, script, server,
    topology,
};
use crate::store::VALUE_BYTES_MAX;

/// The most commands in a window: a group of pipelined commands that are admitted together, and whose replies are flushed together.
const WINDOW_COMMANDS_MAX: u32 = 256;
const WINDOW_REPLY_BYTES: usize = 256 << 10;
/// A script that takes longer ends its window.
const WINDOW_SCRIPT_TIME: Duration = Duration::from_millis(10);
/// The size limit of one command from an authenticated client, in bytes.
const COMMAND_BYTES_MAX: usize = VALUE_BYTES_MAX + (64 << 10);
const UNAUTHENTICATED_BYTES_MAX: usize = 16 << 10;
/// The route name in audit records.
const OPERATION: &str = "resp";

/// The admission state of the current window, a group of pipelined commands that are admitted together.
struct WindowAdmission<'a> {
    scope: Scope<'a>,
    may_write: bool,
    /// Commands that have not been charged to the rate limits yet.
    uncounted: u32,
    /// The bytes of the window's arguments, and of the replies that were already buffered before it.
    bytes: usize,
    earlier_reply_bytes: usize,
    admitted: Admitted,
    /// The service's permit, and the listener's.
    permits: Option<(SemaphorePermit<'a>, SemaphorePermit<'a>)>,
    calls: CallPermits<'a>,
}

/// What a window has run.
struct WindowEnd {
    commands: u32,
    /// Whether no complete command is left in the input.
    needs_input: bool,
}

/// Counts a connection among its service's clients.
struct Login<'a>(&'a Arc<Service>);

impl Drop for Login<'_> {
    fn drop(&mut self) {
        self.0.logouts.add(1);
    }
}

pub(super) struct Session<'a> {
    shared: &'a Shared,
    pub(super) connection: Connection<'a>,
    pub(super) id: i64,
    pub(super) name: Option<Bytes>,
    credential: Credential,
    /// The client's identity and rate limit buckets; set once the client is authenticated.
    pub(super) account: Option<Account>,
    login: Option<Login<'a>>,
    has_blocks: bool,
    database: u8,
    slots: EntrySlots,
    admission: Option<WindowAdmission<'a>>,
    /// The service whose entries were written since the last replies left.
    written_to: Option<&'a Service>,
    batch: Batch,
    reply_budget: Budget,
    queue: Option<Queue>,
    watched: Watched,
    /// Whether the current group of pipelined commands must end: set after a slow script, which may have used up the group's time.
    ends_window: bool,
    is_closing: bool,
}

/// Serves a connection until it ends.
pub(super) async fn serve(
    shared: Arc<Shared>,
    slots: EntrySlots,
    transport: Transport,
    client: Client,
) {
    let Transport::Network(stream) = transport else {
        return;
    };
    let mut session = Session {
        shared: &shared,
        id: shared.next_client_id.fetch_add(1, Ordering::Relaxed),
        name: None,
        credential: Credential {
            token: None,
            service: None,
            address: client.address,
        },
        connection: Connection::new(&shared, stream, client),
        account: None,
        login: None,
        has_blocks: false,
        database: 0,
        slots,
        admission: None,
        written_to: None,
        batch: Batch::default(),
        reply_budget: Budget::new(&shared.state.redis.buffer_bytes),
        queue: None,
        watched: Watched::new(),
        ends_window: false,
        is_closing: false,
    };
    if shared.gate.access.is_open()
        && let Err(problem) = session.log_in(session.credential.clone())
    {
        session.connection.reply(failed(problem));
        session.is_closing = true;
    }
    if session.run().await {
        drop(session.login);
        Box::pin(session.connection.close()).await;
    }
}

impl<'a> Session<'a> {
    /// Runs groups of pipelined commands until the connection must end; false if the client has disconnected.
    async fn run(&mut self) -> bool {
        let mut needs_input = true;
        while !self.is_closing {
            if needs_input && !self.receive().await {
                break;
            }
            let window = self.window().await;
            let commands = window.commands;
            self.shared.commands.increment(u64::from(commands));
            if let Some(Login(service)) = self.login {
                service.commands.add(u64::from(commands));
            }
            // Other connections' commands run first, so that the replies leave together. Waking a client's thread for each one costs more
            // than a command.
            tokio::task::yield_now().await;
            self.confirm_writes().await;
            let is_counted = self.reply_budget.is_counted() || self.has_large_queue();
            let input_bytes = self.connection.input.len();
            if !self.connection.flush(is_counted).await {
                return false;
            }
            // A flush that waits reads ahead, possibly to the end of the pipeline.
            needs_input = window.needs_input && self.connection.input.len() == input_bytes;
            if self.reply_budget.clear() {
                self.connection.output = ultrakv_wire::resp::Output::default();
            }
            if commands > 0 {
                self.connection.end_window().await;
            }
        }
        true
    }

    /// Waits until the entry log's file has what this client has written.
    async fn confirm_writes(&mut self) {
        if let Some(service) = self.written_to.take() {
            service.entries.confirm().await;
        }
    }

    fn has_large_queue(&self) -> bool {
        self.queue.as_ref().is_some_and(|it| it.budget.is_counted())
    }

    /// Reads more input; false if the connection must end.
    async fn receive(&mut self) -> bool {
        let total = &self.shared.state.redis.buffer_bytes;
        let is_counted = self.has_large_queue();
        tokio::select! {
            biased;
            is_open = self.connection.receive() => is_open,
            () = until_scarce(total), if is_counted => false,
        }
    }

    /// Runs the commands that have arrived.
    async fn window(&mut self) -> WindowEnd {
        let mut commands = 0;
        let mut needs_input = false;
        while commands < WINDOW_COMMANDS_MAX
            && self.reply_budget.bytes() < WINDOW_REPLY_BYTES
            && !self.is_closing
        {
            if self.ends_window {
                self.ends_window = false;
                break;
            }
            let connection = &mut self.connection;
            let bytes_max = if self.account.is_some() {
                connection.mark_busy();
                COMMAND_BYTES_MAX
            } else {
                UNAUTHENTICATED_BYTES_MAX
            };
            let parser = &mut connection.parser;
            let input = &mut connection.input;
            let frame = parser.parse(input, bytes_max, self.has_blocks);
            match frame {
                Ok(Some(Frame::Command(args))) => self.command(args).await,
                Ok(Some(Frame::LargeSet { key, length })) => {
                    let outcome = Box::pin(self.stream(&key, length)).await;
                    self.is_closing = outcome.is_err();
                    self.connection.reply(outcome.unwrap_or_else(|error| error));
                    // Each streamed value gets its own deadline, and is charged before the next.
                    commands += 1;
                    break;
                }
                Ok(None) => {
                    needs_input = true;
                    break;
                }
                Err(error) => {
                    self.run_batch().await;
                    let reply = Reply::error(format!("Protocol error: {error}"));
                    self.connection.reply(reply);
                    self.is_closing = true;
                }
            }
            commands += 1;
        }
        self.run_batch().await;
        self.settle().await;
        WindowEnd {
            commands,
            needs_input,
        }
    }

    async fn command(&mut self, args: Vec<Bytes>) {
        let Some(name) = args.first() else {
            return;
        };
        // A web page can make a browser send commands in the body of an HTTP request.
        if name.eq_ignore_ascii_case(b"post") || name.eq_ignore_ascii_case(b"host:") {
            self.is_closing = true;
            return;
        }
        let is_exec = name.eq_ignore_ascii_case(b"exec");
        let reply = match self.dispatch(args).await {
            Ok(None) => return,
            Ok(Some(reply)) => reply,
            Err(error) => {
                if let Some(queue) = &mut self.queue {
                    queue.is_aborted = true;
                }
                if let Some(Login(service)) = self.login
                    && let Some(command) = refused_command(&error)
                {
                    service.record_refusal(&command);
                }
                error
            }
        };
        // Only a malformed `EXEC` leaves the transaction open.
        let reply = if is_exec && self.queue.take().is_some() {
            self.watched.clear();
            let text = "EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command";
            Reply::error_line(text)
        } else {
            reply
        };
        self.run_batch().await;
        self.connection.reply(reply);
    }

    /// Runs a command and returns its reply, or `None` if the command was added to the batch.
    async fn dispatch(&mut self, args: Vec<Bytes>) -> Outcome<Option<Reply>> {
        let command = Command::parse_counted(args, self.login.as_ref().map(|it| &**it.0))?;
        if self.account.is_none() && !matches!(command.name, "auth" | "hello" | "quit") {
            return Err(not_authenticated());
        }
        if command.argv.iter().any(|it| it.len() > VALUE_BYTES_MAX) {
            return Err(value_too_large());
        }
        if let Some(queue) = &mut self.queue
            && !matches!(command.name, "exec" | "discard" | "quit")
        {
            return queue.push(command).map(Some);
        }
        // The rarer commands are boxed, so that their state does not enlarge every connection.
        if command.access == Access::Local {
            self.run_batch().await;
            return Box::pin(self.local(&command)).await.map(Some);
        }
        if self.has_blocks && command.name != "cluster" {
            let outcome = Box::pin(self.on_blocks(&command)).await;
            // LMCache reads replies of a fixed size, and would wait for the rest of an error forever.
            self.is_closing =
                outcome.is_err() && matches!(command.name, "get" | "set" | "exists" | "del");
            return outcome.map(Some);
        }
        if command.layout == Keys::Script || command.name == "script" {
            return Box::pin(self.script(command)).await.map(Some);
        }
        let scope = self
            .admit(std::slice::from_ref(&command), Verb::Read)
            .await?;
        let Some(call) = batch::call_of(&command, &scope)? else {
            self.run_batch().await;
            return Box::pin(self.on_entries(&scope, &command)).await.map(Some);
        };
        if !self.batch.accepts(&call) {
            self.run_batch().await;
        }
        self.batch.push(call, command);
        Ok(None)
    }

    async fn run_batch(&mut self) {
        let Some(admission) = &self.admission else {
            return;
        };
        if !self.batch.is_empty() {
            let connection = &mut self.connection;
            let budget = &mut self.reply_budget;
            let mut sink = |reply: Reply| connection.reply(reply);
            self.batch.run(&admission.scope, budget, &mut sink).await;
        }
    }

    async fn on_entries(&mut self, scope: &Scope<'_>, command: &Command) -> Outcome {
        let name = command.name;
        let arguments = command.arguments();
        let budget = &mut self.reply_budget;
        match name {
            "mget" | "exists" | "mset" | "del" | "unlink" => {
                batch::several_keys(scope, command, budget).await
            }
            "scan" | "keys" | "dbsize" | "randomkey" | "flushdb" | "flushall" => {
                keyspace::run(scope, command, budget).await
            }
            "cluster" => budget.hold(topology::run(scope, self.shared.address, arguments).await?),
            "watch" => transaction::watch(scope, arguments, &mut self.watched).await,
            "script" => script::manage(scope, arguments).await,
            _ => owner::run_one(scope, command, budget).await,
        }
    }

    async fn script(&mut self, mut command: Command) -> Outcome {
        let watch = self.shared.state.clock.stopwatch();
        self.run_batch().await;
        let scope = self
            .admit(std::slice::from_ref(&command), Verb::Read)
            .await?;
        script::look_up(&scope, &mut command).await?;
        let outcome = self.on_entries(&scope, &command).await;
        self.ends_window |= watch.elapsed() > WINDOW_SCRIPT_TIME;
        outcome
    }

    async fn on_blocks(&mut self, command: &Command) -> Outcome {
        let scope = self
            .admit(std::slice::from_ref(command), Verb::Read)
            .await?;
        blocks::run(&scope, command, &scope.service.name, &mut self.reply_budget).await
    }

    async fn stream(&mut self, key: &[u8], length: usize) -> Outcome {
        let scope = self.admit(&[], Verb::Write).await?;
        if let Some(admission) = &mut self.admission {
            // Release the permits: a slow sender must not make other connections wait.
            admission.permits = None;
        }
        let reply = blocks::stream(&scope, key, length, &mut self.connection).await?;
        if let Some(admission) = &mut self.admission {
            admission.bytes = admission.bytes.saturating_add(length);
        }
        Ok(reply)
    }

    async fn local(&mut self, command: &Command) -> Outcome {
        let arguments = command.arguments();
        let reply = match command.name {
            "auth" => return self.auth(arguments).await,
            "hello" => return self.hello(arguments).await,
            "exec" => return self.exec().await,
            "multi" if self.has_blocks => {
                return Err(unsupported("multi", blocks::UNSUPPORTED_CONTEXT));
            }
            "multi" => {
                self.queue = Some(Queue {
                    commands: Vec::new(),
                    is_aborted: false,
                    budget: Budget::new(&self.shared.state.redis.buffer_bytes),
                });
                Reply::OK
            }
            "discard" if self.queue.is_none() => Reply::error("DISCARD without MULTI"),
            "discard" | "unwatch" => {
                self.queue = None;
                self.watched.clear();
                Reply::OK
            }
            "quit" => {
                self.is_closing = true;
                Reply::OK
            }
            "client" => self.client(arguments)?,
            "command" => command::describe(arguments)?,
            "config" if server::is_config_set(command) => {
                let reply =
                    server::config_set(&self.admit(&[], Verb::Write).await?, command).await?;
                self.settle().await;
                reply
            }
            "config" => server::config(&self.unadmitted().await?, arguments)?,
            "info" => info::run(self.shared, &self.unadmitted().await?, arguments).await,
            "select" if self.has_blocks && arguments != ["0"] => {
                return Err(Reply::error("DB index is out of range"));
            }
            _ => {
                let mut database = self.database;
                let reply =
                    server::stateless(command, &mut database, self.shared.state.clock.unix_us())?;
                self.select(database)?;
                reply
            }
        };
        self.reply_budget.hold(reply)
    }

    async fn exec(&mut self) -> Outcome {
        let Some(mut queue) = self.queue.take() else {
            return Err(Reply::error("EXEC without MULTI"));
        };
        let watched = std::mem::take(&mut self.watched);
        if queue.is_aborted {
            let text = "EXECABORT Transaction discarded because of previous errors.";
            return Err(Reply::error_line(text));
        }
        let commands = &mut queue.commands;
        let scope = self.admit(commands, Verb::Read).await?;
        self.ends_window |= commands.iter().any(|it| it.layout == Keys::Script);
        for command in commands.iter_mut() {
            script::look_up(&scope, command).await?;
        }
        let replies = owner::run(&scope, commands, &watched, &mut self.reply_budget);
        let Some(replies) = replies.await? else {
            return Ok(Reply::NullArray);
        };
        self.select(commands.iter().fold(self.database, transaction::selected))?;
        Ok(Reply::Array(replies))
    }

    /// Switches the database. The batch must be empty.
    fn select(&mut self, database: u8) -> Outcome<()> {
        if let Some(admission) = self
            .admission
            .as_mut()
            .filter(|it| it.scope.database != database)
        {
            admission.scope = admission.scope.in_space(database)?;
        }
        self.database = database;
        Ok(())
    }

    /// Returns a command context without admission, for commands that health checks send and rate limits must not delay.
    async fn unadmitted(&mut self) -> Outcome<Scope<'a>> {
        let service = self.login.as_ref().ok_or_else(not_authenticated)?.0;
        Scope::new(&self.shared.state, service, self.database, self.slots).await
    }

    /// Checks the credential and the limits for `commands`. The client needs the access of `verb`, and write access if a command writes.
    async fn admit(&mut self, commands: &[Command], verb: Verb) -> Outcome<Scope<'a>> {
        let is_write = verb == Verb::Write || commands.iter().any(|it| it.access == Access::Write);
        let bytes = commands.iter().map(Command::bytes).sum();
        let count = u32::try_from(commands.len().max(1)).unwrap_or(u32::MAX);
        let shared = self.shared;
        let verb = if is_write { Verb::Write } else { Verb::Read };
        let login = self.login.as_ref().ok_or_else(not_authenticated)?.0;
        let limits = login.call_limits(self.database, commands);
        if self
            .admission
            .as_mut()
            .is_some_and(|it| !it.calls.try_acquire(limits))
        {
            // It must wait, and may hold nothing meanwhile that others need.
            Box::pin(self.run_batch()).await;
            self.settle().await;
            self.ends_window = true;
        }
        if let Some(admission) = &mut self.admission {
            if is_write && !admission.may_write {
                authorize(shared, &self.credential, verb, &mut self.account)?;
                admission.may_write = true;
            }
            admission.uncounted += count;
            admission.bytes = admission.bytes.saturating_add(bytes);
            return Ok(admission.scope);
        }
        let state = &shared.state;
        let account = authorize(shared, &self.credential, verb, &mut self.account)?;
        // Redis clients do not retry, so they wait for their rate limit, holding no permit meanwhile.
        let mut wait_max = state.settings.limits.request_timeout;
        while let Err((problem, wait)) = shared.gate.count(account).await {
            if wait > wait_max || !self.connection.pause(wait, count > 1).await {
                return Err(failed(problem));
            }
            wait_max = wait_max.saturating_sub(wait);
        }
        let service = executor::service(state, &account.caller().service).map_err(failed)?;
        let mut calls = CallPermits::default();
        if !calls.try_acquire(limits) {
            let waited = Box::pin(tokio::time::timeout(wait_max, calls.acquire(limits))).await;
            waited.map_err(|_elapsed| failed(Problem::deadline()))?;
        }
        let own = service.window_permits.acquire().await.ok();
        let permits = own.zip(shared.window_permits.acquire().await.ok());
        let admitted = shared.gate.admit(account).await.map_err(failed)?;
        let scope = Scope::new(state, service, self.database, self.slots).await?;
        self.admission = Some(WindowAdmission {
            scope,
            may_write: is_write,
            uncounted: count - 1,
            bytes,
            earlier_reply_bytes: self.reply_budget.bytes(),
            admitted,
            permits,
            calls,
        });
        Ok(scope)
    }

    /// Ends the admission of a group of pipelined commands, and charges what they used to the limits.
    async fn settle(&mut self) {
        let Some(admission) = self.admission.take() else {
            return;
        };
        if admission.may_write {
            self.written_to = Some(admission.scope.service);
        }
        let bytes = admission
            .bytes
            .saturating_add(self.reply_budget.bytes() - admission.earlier_reply_bytes);
        admission.admitted.add_bytes(to_u64(bytes));
        drop((admission.permits, admission.calls));
        if let Some(account) = &self.account
            && admission.uncounted > 0
        {
            let gate = &self.shared.gate;
            gate.charge_further(account, admission.uncounted).await;
        }
    }

    /// Authenticates with a token. `user` selects the service if the token allows several; `default` selects none.
    pub(super) async fn authenticate(&mut self, user: &[u8], token: &[u8]) -> Outcome<()> {
        let text = "WRONGPASS invalid username-password pair or user is disabled.";
        let wrong = || Reply::error_line(text);
        if user.len() + token.len() > UNAUTHENTICATED_BYTES_MAX {
            return Err(wrong());
        }
        self.settle().await;
        self.confirm_writes().await;
        let user = String::from_utf8_lossy(user).into_owned();
        let credential = Credential {
            token: Some(String::from_utf8_lossy(token).into_owned()),
            service: (user != "default").then_some(user),
            address: self.credential.address,
        };
        self.shared.gate.await_key(&credential).await;
        match self.log_in(credential) {
            Ok(()) => Ok(()),
            Err(problem) if problem.status() == StatusCode::UNAUTHORIZED => Err(wrong()),
            Err(problem) => Err(failed(problem)),
        }
    }

    fn log_in(&mut self, credential: Credential) -> Result<(), Problem> {
        let shared = self.shared;
        let caller = shared.gate.authorize(&credential, Verb::Read, OPERATION)?;
        let service = executor::service(&shared.state, &caller.service)?;
        service.logins.add(1);
        self.login = Some(Login(service));
        self.has_blocks = service.has_blocks;
        if service.has_blocks {
            self.database = 0;
        }
        self.credential = credential;
        self.account = Some(shared.gate.account(caller));
        self.connection.keep_open();
        Ok(())
    }

    async fn auth(&mut self, arguments: &[Bytes]) -> Outcome {
        match arguments {
            [_] if self.shared.gate.access.is_open() => {
                return Err(Reply::error(
                    "AUTH <password> called without any password configured for the default user. \
                     Are you sure your configuration is correct?",
                ));
            }
            [token] => self.authenticate(b"default", token).await?,
            [user, token] => self.authenticate(user, token).await?,
            _ => return Err(super::error::syntax()),
        }
        Ok(Reply::OK)
    }
}

/// Checks the credential again, since it may have expired or changed, and returns its account.
fn authorize<'s>(
    shared: &Shared,
    credential: &Credential,
    verb: Verb,
    known: &'s mut Option<Account>,
) -> Outcome<&'s Account> {
    let gate = &shared.gate;
    // Without authentication, the account cannot change.
    if known.is_none() || !gate.access.is_open() {
        let caller = gate.authorize(credential, verb, OPERATION);
        let caller = caller.map_err(failed)?;
        if known.as_ref().is_none_or(|known| *known.caller() != caller) {
            *known = Some(gate.account(caller));
        }
    }
    known.as_ref().ok_or_else(not_authenticated)
}

fn not_authenticated() -> Reply {
    Reply::error_line("NOAUTH Authentication required.")
}
