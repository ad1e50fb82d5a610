// AdminClient sends requests from the command-line tools to a node or master. These requests need
// no namespace. Like any client, it fails over to another master or network path.
// Threads: all methods are thread-safe. Failed calls throw system_error.
#pragma once

#include "connection/exchange.h"
#include "wire/wire_cluster.h"

namespace kvstore {

class AdminClient {
 public:
  // `addresses` lists a cluster's masters, or one node. `timeout` applies to each request.
  AdminClient(std::vector<Address> addresses, const Token& token, Nanos timeout);

  const NodeSession& session() const { return *session_; }
  // Returns the address of the connected server.
  std::string name() const { return session_->address().text(); }

  struct Nodes {
    wire::NodesAre listed;
    std::optional<wire::NodeHealth> health{};  // A master does not set this.
  };
  Nodes nodes();  // Lists the cluster's nodes. A single node lists only itself.
  wire::Draining drain(const wire::Drain& request);
  wire::SessionsAre sessions();
  wire::HitStatsReply hit_stats();
  wire::Recorded record();
  // Sends an operator's request to the master; kvstore/master/calls.py defines the requests.
  std::string call(std::string request);

 private:
  template <class Answer>
  Answer ask(const auto& message, uint16_t version_min = 1, const char* lacks = "");

  std::shared_ptr<NodeSession> session_;
};

}  // namespace kvstore
