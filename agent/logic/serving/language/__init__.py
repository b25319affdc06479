"""What every site knows about language models, in order to route their requests: interface, tasks and cost."""
