// A QuickFIX initiator that tests/exchange/quickfix.rs controls: `client PORT STORE DICTIONARY`.
//
// It reads one command per line:
//   send 35=D|11=a|...   sends a message; while the session is logged out, QuickFIX only stores the message
//   skip N               leaves out N outbound sequence numbers
//   rewind N             expects the inbound sequence number N again
//   logon, logout
//
// It prints one event per line: `logon`, `logout`, `sent MESSAGE`, `received MESSAGE`, `log TEXT`, or
// `done COMMAND`. QuickFIX delivers a received message only if the message passes the dictionary's checks.

#include <quickfix/Application.h>
#include <quickfix/FileStore.h>
#include <quickfix/Session.h>
#include <quickfix/SocketInitiator.h>

#include <algorithm>
#include <iostream>
#include <mutex>
#include <sstream>
#include <string>

namespace {

void print(std::string line) {
  static std::mutex mutex;
  std::replace(line.begin(), line.end(), '\x01', '|');
  const std::lock_guard<std::mutex> lock(mutex);
  std::cout << line << std::endl;
}

class Client : public FIX::Application, public FIX::LogFactory, public FIX::NullLog {
  using Id = const FIX::SessionID&;

  void onCreate(Id) override {}
  void onLogon(Id) override { print("logon"); }
  void onLogout(Id) override { print("logout"); }
  void toAdmin(FIX::Message&, Id) override {}
  void toApp(FIX::Message&, Id) noexcept override {}
  void fromAdmin(const FIX::Message& message, Id id) noexcept override { fromApp(message, id); }
  void fromApp(const FIX::Message& message, Id) noexcept override { print("received " + message.toString()); }

  FIX::Log* create() override { return this; }
  FIX::Log* create(Id) override { return this; }
  void destroy(FIX::Log*) override {}
  void onOutgoing(const std::string& message) override { print("sent " + message); }
  void onEvent(const std::string& text) override { print("log " + text); }
};

FIX::Message parse(const std::string& text) {
  FIX::Message message;
  std::istringstream fields(text);
  for (std::string field; std::getline(fields, field, '|');) {
    const int tag = std::stoi(field);
    FIX::FieldMap& body = message;
    FIX::FieldMap& part = FIX::Message::isHeaderField(tag) ? message.getHeader() : body;
    part.setField(tag, field.substr(field.find('=') + 1));
  }
  return message;
}

}  // namespace

int main(int count, char** arguments) {
  if (count != 4) {
    std::cerr << "usage: client PORT STORE DICTIONARY\n";
    return 2;
  }
  const FIX::SessionID id("FIX.4.4", "QUICKFIX", "MARKET");
  // The long timeouts keep a busy machine from ending the session.
  std::stringstream text;
  text << "[DEFAULT]\nConnectionType=initiator\nReconnectInterval=1\nStartTime=00:00:00\nEndTime=00:00:00\n"
       << "HeartBtInt=3600\nLogonTimeout=3600\nLogoutTimeout=3600\n"
       << "SocketConnectHost=127.0.0.1\nSocketConnectPort=" << arguments[1]
       << "\nFileStorePath=" << arguments[2] << "\nUseDataDictionary=Y\nDataDictionary=" << arguments[3]
       << "\n[SESSION]\nBeginString=FIX.4.4\nSenderCompID=QUICKFIX\nTargetCompID=MARKET\n";
  const FIX::SessionSettings settings(text);
  Client client;
  FIX::FileStoreFactory store(settings);
  FIX::SocketInitiator initiator(client, store, settings, client);
  FIX::Session& session = *FIX::Session::lookupSession(id);
  const auto& dictionary = session.getDataDictionaryProvider().getSessionDataDictionary(id.getBeginString());
  if (!dictionary.isRequiredField("8", FIX::FIELD::AvgPx)) {
    std::cerr << "the session doesn't use the FIX 4.4 dictionary\n";
    return 1;
  }
  initiator.start();
  for (std::string line; std::getline(std::cin, line);) {
    const std::string command = line.substr(0, line.find(' ')), argument = line.substr(line.find(' ') + 1);
    if (command == "send") {
      FIX::Message message = parse(argument);
      session.send(message);
    } else if (command == "skip") {
      session.setNextSenderMsgSeqNum(session.getExpectedSenderNum() + std::stoi(argument));
    } else if (command == "rewind") {
      session.setNextTargetMsgSeqNum(std::stoi(argument));
    } else if (command == "logon") {
      session.logon();
    } else if (command == "logout") {
      session.logout();
    } else {
      std::cerr << "unknown command: " << line << '\n';
      return 2;
    }
    print("done " + line);
  }
  initiator.stop(true);
}
