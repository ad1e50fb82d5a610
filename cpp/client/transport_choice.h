// TransportChoice selects between a single-node client and a cluster client. An application that
// connects before its server is up cannot know whether a node or a master will answer. Both clients
// are therefore created, and the first handshake decides which one is used.
// Threads: all methods are thread-safe.
#pragma once

#include "transfer/transport.h"

namespace kvstore {

class TransportChoice {
 public:
  explicit TransportChoice(std::unique_ptr<Transport> known) : first_(std::move(known)) {}
  TransportChoice(std::unique_ptr<Transport> node, std::unique_ptr<Transport> cluster,
                  std::function<bool()> is_cluster)
      : first_(std::move(node)), cluster_(std::move(cluster)), is_cluster_(std::move(is_cluster)) {}
  ~TransportChoice() {
    // End the active client first, so that it notifies the server. Both clients share one session,
    // which the unused client's destructor would close silently.
    if (cluster_ != nullptr) current().end();
  }

  // Returns the active transport. The first handshake may change it, so use call() for work that
  // may have to connect. Grants and leases must be released on the transport that created them.
  Transport& current() const { return cluster_ != nullptr && is_cluster_() ? *cluster_ : *first_; }
  // Returns the registry of user buffers that transfers are using. Both transports use the same
  // registry, so that no entry is lost when the client switches to the cluster transport.
  Loans& loans() const { return first_->loans(); }

  // Returns work(transport). If this call's handshake reveals that the server is a master, the work
  // is rerun with the cluster client. That is safe, because the first attempt transferred nothing.
  template <class Work>
  auto call(const Work& work) const {
    while (true) {
      Transport& tried = current();
      try {
        auto result = work(tried);
        if (&tried == &current()) return result;
      } catch (const std::system_error&) {
        if (&tried == &current()) throw;
      }
    }
  }

 private:
  const std::unique_ptr<Transport> first_, cluster_;
  const std::function<bool()> is_cluster_;
};

}  // namespace kvstore
