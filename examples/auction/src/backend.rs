//! Stands in for your web application: it serves the page, and gives each user a ticket for the service.

use std::io::Read;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use clap::Parser;
use disruptor_client::{Client, Service};
use disruptor_server::{Served, Server};
use disruptor_service::{BoxError, Declaration};
use tiny_http::{Header, Method, Request, Response};

const PAGE: &str = include_str!("../page/index.html");
const SCRIPT: &str = include_str!("../page/auction.js");
const CLIENT: &str = include_str!("../../../clients/typescript/index.js");
const TICKET_SECONDS: u64 = 300;
const MAX_LOGIN_BYTES: u64 = 1_024;

/// Run an auction with a web page. Anyone can log in under any name, so it listens on loopback only
#[derive(Parser)]
struct Flags {
    /// The port of the page
    #[arg(long, default_value_t = 3000)]
    port: u16,
    /// The port of the service and the dashboard
    #[arg(long, default_value_t = 3001)]
    server_port: u16,
    /// The directory for the service's log
    #[arg(long, default_value = "target/auction")]
    data: PathBuf,
}

pub(crate) fn run(auction: Served<impl Declaration>) -> Result<(), BoxError> {
    let Flags { port, server_port, data } = Flags::parse();
    let web = tiny_http::Server::http(("127.0.0.1", port))
        .map_err(|error| format!("cannot listen on port {port}, so choose another with --port: {error}"))?;
    let port = web.server_addr().to_ip().ok_or("the page has no port")?.port();

    // The server refuses pages from origins that it doesn't know.
    let page = format!("http://127.0.0.1:{port}");
    let server = Server::builder().origin(&page).origin(format!("http://localhost:{port}"));
    let server =
        server.bind(format!("127.0.0.1:{server_port}")).data(data).service("auction", auction).start()?;

    let url = format!("http://{}", server.address());
    // In production, the server has tokens, and only this client has one that may issue users' tickets.
    let service = Client::new(&url)?.service("auction");
    let html = PAGE.replace("SERVER_URL", &url);
    thread::spawn(move || web.incoming_requests().for_each(|request| respond(request, &html, &service)));
    println!("Open {page} in two tabs. Ctrl-C stops the auction.");
    Ok(server.run()?)
}

fn respond(mut request: Request, html: &str, service: &Service) {
    let (status, kind, body) = match (request.method(), request.url()) {
        (Method::Get, "/") => (200, "html", html.to_owned()),
        (Method::Get, "/auction.js") => (200, "javascript", SCRIPT.to_owned()),
        (Method::Get, "/clients/typescript/index.js") => (200, "javascript", CLIENT.to_owned()),
        (Method::Post, "/login") => match log_in(&mut request, service) {
            Ok(ticket) => (200, "plain", ticket),
            Err(error) => (400, "plain", error.to_string()),
        },
        _ => (404, "plain", "not found".to_owned()),
    };
    let kind =
        Header::from_bytes("Content-Type", format!("text/{kind}; charset=utf-8")).expect("it is ASCII");
    // This fails only if the browser has gone.
    let _ = request.respond(Response::from_string(body).with_status_code(status).with_header(kind));
}

/// Believes the name in the body. A real backend takes the user from its own login.
fn log_in(request: &mut Request, service: &Service) -> Result<String, BoxError> {
    let name = std::io::read_to_string(request.as_reader().take(MAX_LOGIN_BYTES))?;
    Ok(service.user_ticket(&name, Duration::from_secs(TICKET_SECONDS))?.ticket)
}
