//! Stands in for your web application: it serves the page, and gives each user a ticket for the service.

use std::io::Read;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use clap::{Parser, Subcommand};
use disruptor_client::{Client, Service};
use disruptor_server::{Served, Server};
use disruptor_service::{BoxError, Declaration};
use tiny_http::{Header, Method, Request, Response};

use crate::cluster::{self, Replica};

const PAGE: &str = include_str!("../page/index.html");
const SCRIPT: &str = include_str!("../page/auction.js");
const CLIENT: &str = include_str!("../../../clients/typescript/index.js");
const TICKET_SECONDS: u64 = 300;
const MAX_LOGIN_BYTES: u64 = 1_024;

/// How long a login waits for one server, before it asks the next.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Run an auction with a web page. Anyone can log in under any name, so it listens on loopback only
#[derive(Parser)]
struct Flags {
    /// The port of the page
    #[arg(long, default_value_t = 3000)]
    port: u16,
    /// The port of the service and the dashboard. A cluster also takes the next five
    #[arg(long, default_value_t = 3001)]
    server_port: u16,
    /// The directory for the service's log, or for the directories of a cluster's servers
    #[arg(
        long,
        default_value = "target/auction",
        default_value_if("cluster", "true", "target/auction-cluster")
    )]
    data: PathBuf,
    /// Run the service in three processes, of which you can kill any one
    #[arg(long)]
    cluster: bool,
    #[command(subcommand)]
    role: Option<Role>,
}

#[derive(Subcommand)]
enum Role {
    #[command(hide = true)]
    Replica(Replica),
}

pub(crate) fn run(auction: Served<impl Declaration>) -> Result<(), BoxError> {
    let Flags { port, server_port, data, cluster, role } = Flags::parse();
    let server = Server::builder().service("auction", auction);
    if let Some(Role::Replica(replica)) = role {
        return replica.run(server);
    }
    let web = tiny_http::Server::http(("127.0.0.1", port))
        .map_err(|error| format!("cannot listen on port {port}, so choose another with --port: {error}"))?;
    let port = web.server_addr().to_ip().ok_or("the page has no port")?.port();

    // The server refuses pages from origins that it doesn't know.
    let origins = [format!("http://127.0.0.1:{port}"), format!("http://localhost:{port}")];
    if cluster {
        let servers = cluster::start(server_port, &data, &origins)?;
        serve_page(web, &origins[0], &servers.urls())?;
        return servers.wait();
    }
    let server = origins.iter().fold(server, |server, origin| server.origin(origin));
    let server = server.bind(format!("127.0.0.1:{server_port}")).data(data).start()?;
    serve_page(web, &origins[0], &[format!("http://{}", server.address())])?;
    Ok(server.run()?)
}

fn serve_page(web: tiny_http::Server, page: &str, urls: &[String]) -> Result<(), BoxError> {
    // In production, the servers have tokens, and only these clients have one that may issue users' tickets.
    let mut services = Vec::new();
    for url in urls {
        let client = Client::builder(url).timeout(LOGIN_TIMEOUT).retry_for(Duration::ZERO).build()?;
        services.push(client.service("auction"));
    }
    let links: Vec<_> = urls.iter().map(|url| format!(r#"<a href="{url}">{url}</a>"#)).collect();
    let html = PAGE.replace("SERVER_LINKS", &links.join(", "));
    thread::spawn(move || web.incoming_requests().for_each(|request| respond(request, &html, &services)));
    println!("Open {page} in two tabs. Ctrl-C stops the auction.");
    Ok(())
}

fn respond(mut request: Request, html: &str, services: &[Service]) {
    let (status, kind, body) = match (request.method(), request.url()) {
        (Method::Get, "/") => (200, "html", html.to_owned()),
        (Method::Get, "/auction.js") => (200, "javascript", SCRIPT.to_owned()),
        (Method::Get, "/clients/typescript/index.js") => (200, "javascript", CLIENT.to_owned()),
        (Method::Post, "/login") => match log_in(&mut request, services) {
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
fn log_in(request: &mut Request, services: &[Service]) -> Result<String, BoxError> {
    let name = std::io::read_to_string(request.as_reader().take(MAX_LOGIN_BYTES))?;
    let mut failure = BoxError::from("there is no server");
    // Any server of a cluster issues tickets for all of them.
    for service in services {
        match service.user_ticket(&name, Duration::from_secs(TICKET_SECONDS)) {
            Ok(issued) => return Ok(issued.ticket),
            Err(error) if error.is_temporary() => failure = error.into(),
            Err(error) => return Err(error.into()),
        }
    }
    Err(failure)
}
