// The client of the tools: it asks a node or a master what belongs to no namespace. It has a session
// as every client has, and so fails over between masters, and between a node's paths.
// Its calls throw system_error. Threads: any.
#pragma once

#include "client/exchange.h"
#include "wire/wire_cluster.h"

namespace kvstore {

class AdminClient {
 public:
  // `addresses` are those of a cluster's masters, or of one node. `timeout` bounds each request.
  AdminClient(std::vector<Address> addresses, const Token& token, Nanos timeout);

  const NodeSession& session() const { return *session_; }
  std::string name() const { return session_->address().text(); }  // of the server that answers

  wire::NodesAre nodes();  // A single node describes itself as a master would.
  wire::Draining drain(const wire::Drain& request);
  wire::SessionsAre sessions();
  wire::HitStatsReply hit_stats();
  wire::Recorded record();
  std::string call(std::string request);  // (kvstore/master/calls.py)

 private:
  template <class Answer>
  Answer ask(const auto& message, uint16_t version_min = 1, const char* lacks = "");

  std::shared_ptr<NodeSession> session_;
};

}  // namespace kvstore
